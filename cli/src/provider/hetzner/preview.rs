//! Renders the dry run of a cloud `plant`: server types, locations, prices and user data.

use forest_core::id::NodeId;
use serde_json::{Value, json};

use super::api::wire::Price;
use super::offers::Offer;
use super::preflight::Prepared;
use super::programs::BIN;
use super::record::Plan;
use super::site::Site;
use super::told::{MASK, Telling};
use crate::config::registry::Share;
use crate::failure::Failure;
use crate::ui::counted;
use crate::ui::table::table;

/// Returns the preview as JSON and as text.
pub(super) fn of(site: &Site, plan: &Plan, prepared: &Prepared) -> Result<(Value, String), Failure> {
    let programs = &prepared.programs;
    let (gifts, monitoring) = (&plan.gifts, plan.monitoring);
    let telling = Telling { forest: &plan.id, programs, gifts, monitoring };
    let example = prepared.accounts.as_ref().and_then(|accounts| accounts.example(MASK.into()));
    let own = || (Share { password: MASK.into(), ..site.share.clone() }, site.place.clone());
    let (share, place) = example.unwrap_or_else(own);
    let mut told = Vec::new();
    for node in &plan.members {
        told.push((node, telling.user_data(node, &share, &place)?.expose().to_owned()));
    }
    let offer = &prepared.offers[0];
    let json = json!({
        "currency": prepared.currency,
        "servers": told.iter().map(|(node, text)| {
            let mut server = priced(offer);
            server["node_id"] = node.as_str().into();
            server["user_data"] = text.as_str().into();
            server
        }).collect::<Vec<_>>(),
        "total": { "hourly": price(&total(&offer.hourly, told.len())), "monthly": price(&total(&offer.monthly, told.len())) },
        "alternatives": prepared.offers[1..].iter().map(priced).collect::<Vec<_>>(),
        "ssh_key": prepared.key.name,
        "image": site.machine.image,
        "ipv4": site.machine.ipv4,
        "binaries": programs.all().map(|program| format!("{BIN}/{}", program.file)).collect::<Vec<_>>(),
        "notes": prepared.notes,
    });
    Ok((json, text(site, plan, prepared, &told)))
}

fn text(site: &Site, plan: &Plan, prepared: &Prepared, told: &[(&NodeId, String)]) -> String {
    let offer = &prepared.offers[0];
    let currency = &prepared.currency;
    let rows = plan.members.iter().map(|node| {
        vec![
            node.to_string(),
            offer.server_type.clone(),
            offer.location.clone(),
            site.machine.image.clone(),
            four(&offer.hourly.net),
            four(&offer.monthly.net),
        ]
    });
    let head =
        ["node", "type", "location", "image", &format!("{currency}/hour"), &format!("{currency}/month")];
    let (net, gross) = {
        let all = total(&offer.monthly, told.len());
        (all.net, all.gross)
    };
    let mut text = format!(
        "dry run: {} would be planted on Hetzner Cloud with {}\n{}\n\ntotal until teardown: at most {net} \
         {currency} per month excluding VAT ({gross} including VAT)",
        plan.id,
        counted(told.len(), "server"),
        table(&head, rows),
    );
    if site.machine.ipv4 {
        text.push_str(", plus the cost of the IPv4 addresses");
    }
    let elsewhere: Vec<String> = prepared.offers[1..]
        .iter()
        .map(|offer| format!("{} in {} ({})", offer.server_type, offer.location, four(&offer.monthly.net)))
        .collect();
    if !elsewhere.is_empty() {
        text.push_str(&format!("\nalternatives if sold out: {}", elsewhere.join(", ")));
    }
    if let Some(supplies) = &prepared.supplies {
        for program in supplies.all() {
            text.push_str(&format!("\nbinary: {BIN}/{} from {}", program.shelved.file, program.from()));
        }
    }
    text.push_str(&format!("\nSSH key: {}", prepared.key.name));
    for note in &prepared.notes {
        text.push_str(&format!("\nnote: {note}"));
    }
    if let Some((node, user_data)) = told.first() {
        text.push_str(&format!("\n\nuser data of {node} (secrets masked):\n{}", user_data.trim_end()));
    }
    if told.len() > 1 {
        text.push_str("\n\nthe other nodes get the same user data except for node_id; use --json to see \
                       each one");
    }
    text
}

fn priced(offer: &Offer) -> Value {
    json!({
        "server_type": offer.server_type,
        "location": offer.location,
        "hourly": price(&offer.hourly),
        "monthly": price(&offer.monthly),
        "reported_available": offer.hinted,
    })
}

fn price(price: &Price) -> Value {
    json!({"net": price.net, "gross": price.gross})
}

/// Multiplies a price by `count`.
fn total(price: &Price, count: usize) -> Price {
    #[expect(clippy::cast_precision_loss, reason = "a server count fits in an f64")]
    let times = |text: &str| {
        text.parse::<f64>().map_or_else(|_| "?".to_owned(), |price| format!("{:.4}", price * count as f64))
    };
    Price { net: times(&price.net), gross: times(&price.gross) }
}

/// Rounds a price to four decimals. The API returns ten.
fn four(text: &str) -> String {
    text.parse::<f64>().map_or_else(|_| text.to_owned(), |price| format!("{price:.4}"))
}
