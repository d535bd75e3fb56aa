//! Renders the dry run of new cloud servers: server types, locations, prices and user data.

use forest_core::id::NodeId;

use super::api::types::PriceAmount;
use super::artifacts::SHARE_BIN_DIR;
use super::context::HetznerProvider;
use super::offers::HetznerServerOffer;
use super::preflight::HetznerPreflightResult;
use super::user_data::{CloudInitDataInputs, MASK};
use crate::config::registry::SmbShare;
use crate::error::CliError;
use crate::machines::plant_preview::{
    CloudPlantPreview, CloudServerOffer, NetAndGrossPrice, PlannedCloudServer, ServerPrices,
    placeholder_operator_section,
};
use crate::record::ForestRecord;
use crate::ui::pluralize;
use crate::ui::table::render_table;

/// Returns the dry-run preview of the servers for `nodes` as JSON and as text.
pub(super) fn render(
    provider: &HetznerProvider,
    record: &ForestRecord,
    nodes: &[NodeId],
    preflight: &HetznerPreflightResult,
) -> Result<(CloudPlantPreview, String), CliError> {
    let binaries = &preflight.files.binaries;
    let launch_options = &record.launch_options;
    let inputs = CloudInitDataInputs {
        forest: &record.id,
        operator: placeholder_operator_section(),
        binaries,
        launch_options,
    };
    let example = preflight.accounts.as_ref().and_then(|accounts| accounts.placeholder_account(MASK.into()));
    let configured_account =
        || (SmbShare { password: MASK.into(), ..provider.share.clone() }, provider.location.clone());
    let (share, location) = example.unwrap_or_else(configured_account);
    let mut node_user_data = Vec::new();
    for node in nodes {
        node_user_data.push((
            node,
            inputs.render(node, &share, &location, MASK.into(), MASK.into())?.expose().to_owned(),
        ));
    }
    let offer = &preflight.offers[0];
    let servers = node_user_data.iter().map(|(node, text)| PlannedCloudServer {
        offer: describe_offer(offer),
        node_id: (*node).clone(),
        user_data: text.clone(),
    });
    let count = node_user_data.len();
    let preview = CloudPlantPreview {
        currency: preflight.currency.clone(),
        servers: servers.collect(),
        total: ServerPrices {
            hourly: multiply_price(&offer.hourly, count),
            monthly: multiply_price(&offer.monthly, count),
        },
        alternatives: preflight.offers[1..].iter().map(describe_offer).collect(),
        ssh_key: preflight.key.name.clone(),
        image: provider.machine.image.clone(),
        ipv4: provider.machine.ipv4,
        binaries: binaries.all().map(|binary| format!("{SHARE_BIN_DIR}/{}", binary.file)).collect(),
        notes: preflight.notes.clone(),
    };
    Ok((preview, render_text(provider, record, preflight, &node_user_data)))
}

fn render_text(
    provider: &HetznerProvider,
    record: &ForestRecord,
    preflight: &HetznerPreflightResult,
    node_user_data: &[(&NodeId, String)],
) -> String {
    let offer = &preflight.offers[0];
    let currency = &preflight.currency;
    let rows = node_user_data.iter().map(|(node, _)| {
        vec![
            node.to_string(),
            offer.server_type.clone(),
            offer.location.clone(),
            provider.machine.image.clone(),
            round_price(&offer.hourly.net),
            round_price(&offer.monthly.net),
        ]
    });
    let header =
        ["node", "type", "location", "image", &format!("{currency}/hour"), &format!("{currency}/month")];
    let NetAndGrossPrice { net, gross } = multiply_price(&offer.monthly, node_user_data.len());
    let mut text = format!(
        "{} would get {} on Hetzner Cloud\n{}\n\ntotal until teardown: at most {net} \
         {currency} per month excluding VAT ({gross} including VAT)",
        record.id,
        pluralize(node_user_data.len(), "server"),
        render_table(&header, rows),
    );
    if provider.machine.ipv4 {
        text.push_str(", plus the cost of the IPv4 addresses");
    }
    let alternatives: Vec<String> = preflight.offers[1..]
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
    text.push_str(&format!("\nSSH key: {}", preflight.key.name));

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

/// Multiplies a price by `count`.
fn multiply_price(price: &PriceAmount, count: usize) -> NetAndGrossPrice {
    #[expect(clippy::cast_precision_loss, reason = "a server count fits in an f64")]
    let multiply = |text: &str| {
        text.parse::<f64>().map_or_else(|_| "?".to_owned(), |price| format!("{:.4}", price * count as f64))
    };
    NetAndGrossPrice { net: multiply(&price.net), gross: multiply(&price.gross) }
}

/// Rounds a price to four decimals. The Hetzner API returns ten.
fn round_price(text: &str) -> String {
    text.parse::<f64>().map_or_else(|_| text.to_owned(), |price| format!("{price:.4}"))
}
