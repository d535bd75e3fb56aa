//! Finds the Storage Box for the forests, or orders one if there is none. A box that the operator created is never
//! changed without consent.

use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::secret::Secret;
use jiff::Timestamp;

use super::accounts::main_account;
use super::api::storage::{BoxType, NewBox, Storage, StorageBox};
use super::api::wire::Action;
use super::labels::MANAGED;
use super::offers::is_over;
use crate::failure::Failure;
use crate::ui::Ui;

/// Name of the box that morpheus orders.
const NAME: &str = "morpheus";
/// Timeout for an action on a box, longer than any observed duration.
const ACTING: Duration = Duration::from_secs(900);

/// The desired Storage Box.
pub struct Wish<'a> {
    /// Name or user name of an existing box to use.
    pub named: Option<&'a str>,
    /// Location for a new box.
    pub location: &'a str,
}

/// The next step towards a usable box.
#[derive(Debug, Clone, PartialEq)]
enum Next {
    /// Order the cheapest type.
    Order { kind: String, price: String },
    /// Wait, because the box is still being created or has no host name yet.
    Wait(u64),
    /// Enable the required access settings. `prompt` holds the confirmation prompt for a box that morpheus did not
    /// create.
    Open { id: u64, asks: Option<String> },
    /// Enable deletion protection.
    Protect(u64),
    /// The box is ready.
    Use(Box<StorageBox>),
}

/// Chooses the next step from the API's listings. The function is pure.
fn next(
    wish: &Wish<'_>,
    boxes: &[StorageBox],
    types: &[BoxType],
    currency: &str,
    now: Timestamp,
) -> Result<Next, Failure> {
    let is_ours = |found: &StorageBox| found.labels.get(MANAGED.0).is_some_and(|owner| owner == MANAGED.1);
    let found = match wish.named {
        Some(name) => {
            let is_it = |found: &&StorageBox| found.name == *name || found.username.as_deref() == Some(name);
            Some(boxes.iter().find(is_it).ok_or_else(|| unknown(name, boxes))?)
        }
        None => boxes.iter().find(|found| is_ours(found)),
    };
    let Some(found) = found else { return cheapest(types, wish.location, currency, now) };
    let missing = found.access_settings.missing();
    Ok(match (&found.username, &found.server) {
        (None, _) | (_, None) => Next::Wait(found.id),
        _ if !missing.is_empty() => {
            let question = format!("enable {} on the Storage Box {}?", missing.join(", "), found.name);
            Next::Open { id: found.id, asks: (!is_ours(found)).then_some(question) }
        }
        _ if is_ours(found) && !found.protection.delete => Next::Protect(found.id),
        _ => Next::Use(Box::new(found.clone())),
    })
}

fn cheapest(types: &[BoxType], location: &str, currency: &str, now: Timestamp) -> Result<Next, Failure> {
    let price = |kind: &BoxType| {
        let here = kind.prices.iter().find(|price| price.location == location)?;
        here.price_monthly.net.parse::<f64>().ok()
    };
    let open = types.iter().filter(|kind| !is_over(kind.deprecation.as_ref(), now));
    let priced = open.filter_map(|kind| Some((price(kind)?, kind)));
    let best = priced.min_by(|(one, _), (other, _)| one.total_cmp(other));
    let (price, kind) = best.ok_or_else(|| {
        let message =
            format!("no Storage Box type is available in {location}; choose another location with --location");
        Failure::new(Reason::ConfigInvalid, message)
    })?;
    let size = kind.size >> 40;
    Ok(Next::Order {
        kind: kind.name.clone(),
        price: format!("{} ({size} TB) in {location}, {price:.2} {currency} per month excluding VAT", kind.name),
    })
}

fn unknown(name: &str, boxes: &[StorageBox]) -> Failure {
    let known: Vec<&str> = boxes.iter().map(|found| found.name.as_str()).collect();
    let known = if known.is_empty() { "the project has none".to_owned() } else { known.join(", ") };
    Failure::new(Reason::Usage, format!("no Storage Box named {}; known: {known}", name.escape_default()))
}

/// Returns a usable box, ordering or configuring it as needed. `before_order` is called before an order. The main
/// account's password is discarded, because the token's owner can reset it in the Hetzner console.
///
/// # Errors
/// Returns a [`Failure`] if a request fails or the operator declines.
pub async fn ready(
    api: &Storage,
    currency: &str,
    wish: Wish<'_>,
    ui: &Ui,
    keep: impl Fn() -> Result<(), Failure>,
) -> Result<StorageBox, Failure> {
    let mut progress = ui.progress();
    loop {
        let (boxes, types) = futures::try_join!(api.boxes(), api.types())?;
        match next(&wish, &boxes, &types, currency, Timestamp::now())? {
            Next::Order { kind, price } => {
                ui.confirm(&format!("this orders a Storage Box, billed until you delete it: {price}"), "order")?;
                keep()?;
                progress.at(NAME, "ordering the Storage Box");
                let labels = [(MANAGED.0.to_owned(), MANAGED.1.to_owned())].into();
                let (location, password) = (wish.location.to_owned(), new_password());
                let new = NewBox { name: NAME.to_owned(), kind, location, password, labels };
                ended(api, api.order(&new).await?).await?;
            }
            Next::Wait(_) => {
                progress.at(NAME, "waiting for the Storage Box to be created");
                tokio::time::sleep(api.pause()).await;
            }
            Next::Open { id, asks } => {
                if let Some(question) = asks {
                    ui.confirm(&question, "yes")?;
                }
                progress.at(NAME, "enabling WebDAV, SMB and external reachability");
                ended(api, api.open(id).await?).await?;
            }
            Next::Protect(id) => ended(api, api.protect(id).await?).await?,
            Next::Use(found) => {
                progress.end(NAME, "the Storage Box is ready");
                return Ok(*found);
            }
        }
    }
}

/// Returns the required access settings that are disabled on the account `username` or on its box. With `fix`,
/// enables them and returns an empty list. Returns `None` if the project has no such box.
pub async fn shut_doors(
    api: &Storage,
    username: &str,
    opens: bool,
) -> Result<Option<Vec<&'static str>>, Failure> {
    let main = main_account(username);
    let boxes = api.boxes().await?;
    let Some(found) = boxes.iter().find(|found| found.username.as_deref() == Some(main)) else {
        return Ok(None);
    };
    let accounts = if main == username { Vec::new() } else { api.subaccounts(found.id, "").await? };
    let own = accounts.iter().find(|account| account.username.as_deref() == Some(username));
    let own = own.map(|account| (account.id, account.access_settings.missing()));
    let mut missing = found.access_settings.missing();
    if opens {
        if !missing.is_empty() {
            ended(api, api.open(found.id).await?).await?;
        }
        if let Some((account, _)) = own.filter(|(_, missing)| !missing.is_empty()) {
            ended(api, api.open_subaccount(found.id, account).await?).await?;
        }
        return Ok(Some(Vec::new()));
    }
    missing.extend(own.into_iter().flat_map(|(_, missing)| missing));
    missing.sort_unstable();
    missing.dedup();
    Ok(Some(missing))
}

async fn ended(api: &Storage, action: Action) -> Result<(), Failure> {
    let ended = api.ended(action, ACTING).await?;
    ended.values().find_map(Action::failure).map_or(Ok(()), |failure| Err(failure.into()))
}

/// Generates a password that meets Hetzner's policy: at least one lowercase letter, uppercase letter, digit and special
/// character.
pub fn new_password() -> Secret {
    loop {
        let password = Secret::generate();
        if is_random(&password) {
            return password;
        }
    }
}

/// Returns whether the password has the length and the character classes of a generated one.
pub fn is_random(password: &Secret) -> bool {
    let bytes = password.expose().as_bytes();
    let kinds: [fn(&u8) -> bool; 4] =
        [u8::is_ascii_lowercase, u8::is_ascii_uppercase, u8::is_ascii_digit, |byte| b"-_".contains(byte)];
    bytes.len() >= 32 && kinds.into_iter().all(|kind| bytes.iter().any(kind))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn wish<'a>(named: Option<&'a str>) -> Wish<'a> {
        Wish { named, location: "fsn1" }
    }

    fn found(change: &Value) -> StorageBox {
        let mut text = json!({"id": 7, "name": "files", "username": "u1", "server": "u1.box", "labels": {},
            "access_settings": {"reachable_externally": true, "samba_enabled": true, "webdav_enabled": true}});
        text.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        serde_json::from_value(text).unwrap()
    }

    fn decide(wish: &Wish<'_>, boxes: &[StorageBox]) -> Result<Next, Failure> {
        let kind = |name: &str, net: &str, place: &str| json!({"name": name, "size": 1_u64 << 40, "prices": [{"location": place, "price_monthly": {"net": net}}]});
        let types =
            json!([kind("bx21", "10.9", "fsn1"), kind("bx11", "3.2", "fsn1"), kind("bx01", "1", "hel1")]);
        let types: Vec<BoxType> = serde_json::from_value(types).unwrap();
        next(wish, boxes, &types, "EUR", "2026-11-22T20:16:55Z".parse().unwrap())
    }

    #[test]
    fn cheapest_box_is_ordered_once_and_unmanaged_boxes_are_ignored() {
        let persons = found(&json!({}));
        let Next::Order { kind, price } = decide(&wish(None), &[persons]).unwrap() else { panic!() };
        assert_eq!((kind.as_str(), price.contains("3.20 EUR per month")), ("bx11", true), "{price}");
        let ours = json!({"managed-by": "morpheus"});
        let coming = found(&json!({"labels": ours, "server": null}));
        assert_eq!(decide(&wish(None), &[coming]).unwrap(), Next::Wait(7));
        let bare = found(&json!({"labels": ours}));
        assert_eq!(decide(&wish(None), &[bare]).unwrap(), Next::Protect(7));
        let ready = found(&json!({"labels": ours, "protection": {"delete": true}}));
        assert!(matches!(decide(&wish(None), &[ready]).unwrap(), Next::Use(_)));
    }

    #[test]
    fn named_box_needs_confirmation_before_its_access_settings_change() {
        let shut = found(&json!({"access_settings": {"samba_enabled": true}}));
        let Next::Open { asks: Some(question), .. } = decide(&wish(Some("files")), &[shut]).unwrap() else {
            panic!()
        };
        assert!(
            question.contains("WebDAV, external reachability") && question.contains("files"),
            "{question}"
        );
        assert!(matches!(decide(&wish(Some("u1")), &[found(&json!({}))]).unwrap(), Next::Use(_)));
        assert!(
            decide(&wish(Some("file")), &[found(&json!({}))]).unwrap_err().message.contains("known: files")
        );
    }

    #[test]
    fn generated_password_meets_the_hetzner_policy() {
        for _ in 0..100 {
            let password = new_password();
            let text = password.expose();
            assert!(text.chars().any(|c| c.is_ascii_digit()) && text.contains(['-', '_']));
            assert!((32..=128).contains(&text.len()));
        }
        assert!(!is_random(&"Sh0rt-one".into()));
    }
}
