//! Renders the dry run of new cloud servers: server types, locations, prices and user data.

use forest_basics::id::NodeId;
use forest_hetzner::types::PriceAmount;

use super::artifacts::SHARE_BIN_DIR;
use super::context::HetznerProvider;
use super::offers::HetznerServerOffer;
use super::order_upload::UploadPlan;
use super::preflight::HetznerPreflightResult;
use super::user_data::{CloudInitDataInputs, MASK};
use crate::config::registry::SmbShare;
use crate::error::CliError;
use crate::machines::plant_preview::{
    CloudPlantPreview, CloudServerOffer, NetAndGrossPrice, ServerPrices, placeholder_operator_section,
};
use crate::record::ForestRecord;

/// Returns the dry-run preview of the servers for `nodes`, or `None` if there are none.
pub(super) async fn render(
    provider: &HetznerProvider,
    record: &ForestRecord,
    nodes: &[NodeId],
    preflight: &HetznerPreflightResult,
) -> Result<Option<CloudPlantPreview>, CliError> {
    let Some(first) = nodes.first() else { return Ok(None) };

    let binaries = &preflight.files.binaries;
    let launch_options = &record.launch_options;
    let inputs = CloudInitDataInputs {
        forest: &record.id,
        operator: placeholder_operator_section(),
        binaries,
        agent_form: UploadPlan::make(provider, &preflight.files).await?.agent_form,
        launch_options,
    };
    let example = preflight.accounts.as_ref().and_then(|accounts| accounts.placeholder_account(MASK.into()));
    let configured_account =
        || (SmbShare { password: MASK.into(), ..provider.share.clone() }, provider.location.clone());
    let (share, location) = example.unwrap_or_else(configured_account);
    let user_data = inputs.render(first, &share, &location, MASK.into(), MASK.into())?;

    Ok(Some(CloudPlantPreview {
        nodes: nodes.to_vec(),
        currency: preflight.servers.currency.clone(),
        offer: describe_offer(&preflight.servers.offers[0]),
        max_monthly: describe_offer(preflight.servers.most_expensive_offer()).prices.monthly,
        details: render_details(preflight),
        user_data: format!("user data of {first} (secrets masked):\n{}", user_data.expose().trim_end()),
    }))
}

fn render_details(preflight: &HetznerPreflightResult) -> String {
    let mut text = format!("image: {}", preflight.servers.image);
    if preflight.servers.ipv4 {
        text.push_str("\neach server gets an IPv4 address, which costs extra");
    }
    let alternatives: Vec<String> = preflight.servers.offers[1..]
        .iter()
        .map(|offer| {
            format!("{} in {} ({})", offer.server_type, offer.location, round_price(&offer.monthly.net))
        })
        .collect();
    if !alternatives.is_empty() {
        text.push_str(&format!("\nalternative server types if sold out: {}", alternatives.join(", ")));
    }
    for binary in &preflight.files.sources {
        text.push_str(&format!(
            "\nbinary: {SHARE_BIN_DIR}/{} from {}",
            binary.artifact.file,
            binary.describe_source()
        ));
    }

    text
}

fn describe_offer(offer: &HetznerServerOffer) -> CloudServerOffer {
    let price =
        |amount: &PriceAmount| NetAndGrossPrice { net: amount.net.clone(), gross: amount.gross.clone() };
    CloudServerOffer {
        server_type: offer.server_type.clone(),
        location: offer.location.clone(),
        prices: ServerPrices { hourly: price(&offer.hourly), monthly: price(&offer.monthly) },
        reported_available: offer.reported_available,
    }
}

/// Rounds a price to four decimals. The Hetzner API returns ten.
fn round_price(text: &str) -> String {
    text.parse::<f64>().map_or_else(|_| text.to_owned(), |price| format!("{price:.4}"))
}
