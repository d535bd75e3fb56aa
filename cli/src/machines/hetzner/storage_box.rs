//! Finds the Storage Box for the forests, or orders one if there is none. A box that the operator created is never
//! changed without consent.

use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::wait::Poller;
use forest_hetzner::storage::{StorageBox, StorageBoxClient, StorageBoxType};
use forest_hetzner::types::HetznerAction;
use jiff::Timestamp;

use super::accounts::main_account_name;
use super::labels::{MANAGED_BY_LABEL, is_managed, to_labels};
use super::offers::is_retired;
use crate::error::CliError;
use crate::sanitize;
use crate::ui::Ui;

/// Name of the Storage Box that morpheus orders.
const DEFAULT_BOX_NAME: &str = "morpheus";
/// Timeout for an asynchronous action on a Storage Box, longer than any observed duration.
const BOX_ACTION_TIMEOUT: Duration = Duration::from_secs(900);

/// The Hetzner Storage Box to use for the share: an existing one, or a new one in a given location.
pub struct DesiredStorageBox<'a> {
    /// Name or user name of an existing Storage Box to use.
    pub existing_name: Option<&'a str>,
    /// Hetzner location for a new Storage Box.
    pub location: &'a str,
}

/// The next step towards a usable Storage Box.
#[derive(Debug, Clone, PartialEq)]
enum StorageBoxSetupStep {
    /// Order the cheapest type of Storage Box.
    Order { box_type: String, price: String },
    /// Wait, because the Storage Box is still being created or has no host name yet.
    Wait(u64),
    /// Enable the required Storage Box access settings. `prompt` holds the confirmation prompt for a box that morpheus
    /// did not create.
    EnableAccess { id: u64, prompt: Option<String> },
    /// Enable deletion protection on the Storage Box.
    EnableDeleteProtection(u64),
    /// The Storage Box is ready for use.
    Ready(Box<StorageBox>),
}

/// Chooses the next step towards a usable Storage Box from the Hetzner API's listings. The function is pure.
fn next_step(
    desired: &DesiredStorageBox<'_>,
    boxes: &[StorageBox],
    types: &[StorageBoxType],
    currency: &str,
    now: Timestamp,
) -> Result<StorageBoxSetupStep, CliError> {
    let storage_box = match desired.existing_name {
        Some(name) => {
            let has_name = |storage_box: &&StorageBox| {
                storage_box.name == *name || storage_box.username.as_deref() == Some(name)
            };
            Some(boxes.iter().find(has_name).ok_or_else(|| unknown_box_error(name, boxes))?)
        }
        None => boxes.iter().find(|storage_box| is_managed(&storage_box.labels)),
    };
    let Some(storage_box) = storage_box else {
        return order_cheapest(types, desired.location, currency, now);
    };
    require_unlocked(storage_box)?;

    if storage_box.username.is_none() || storage_box.server.is_none() {
        return Ok(StorageBoxSetupStep::Wait(storage_box.id));
    }

    let missing = storage_box.access_settings.disabled_names();
    if !missing.is_empty() {
        let prompt = format!("enable {} on the Storage Box {}?", missing.join(", "), storage_box.name);
        return Ok(StorageBoxSetupStep::EnableAccess {
            id: storage_box.id,
            prompt: if is_managed(&storage_box.labels) { None } else { Some(prompt) },
        });
    }

    if is_managed(&storage_box.labels) && !storage_box.protection.delete {
        return Ok(StorageBoxSetupStep::EnableDeleteProtection(storage_box.id));
    }
    Ok(StorageBoxSetupStep::Ready(Box::new(storage_box.clone())))
}

/// Checks that Hetzner has not locked the Storage Box.
///
/// # Errors
/// Fails with `storagebox_locked` if it has.
pub fn require_unlocked(storage_box: &StorageBox) -> Result<(), CliError> {
    if storage_box.status != "locked" {
        return Ok(());
    }
    let name = sanitize::line(&storage_box.name);
    Err(CliError::with_remedy(Reason::StorageboxLocked, format!("Hetzner has locked the Storage Box {name}")))
}

fn order_cheapest(
    types: &[StorageBoxType],
    location: &str,
    currency: &str,
    now: Timestamp,
) -> Result<StorageBoxSetupStep, CliError> {
    let orderable = types.iter().filter(|box_type| !is_retired(box_type.deprecation.as_ref(), now));
    let priced = orderable.filter_map(|box_type| {
        let local_price = box_type.prices.iter().find(|price| price.location == location)?;
        Some((local_price.price_monthly.net.parse::<f64>().ok()?, &local_price.setup_fee, box_type))
    });
    let best = priced.min_by(|(one, ..), (other, ..)| one.total_cmp(other));
    let (price, setup_fee, box_type) = best.ok_or_else(|| {
        let message = format!("no Storage Box type is available in {location}");
        let next = "choose another location with --location";
        CliError::new(Reason::ConfigInvalid, message).with_next(next)
    })?;

    let size = box_type.size >> 40;
    let setup_fee = setup_fee.net.parse::<f64>().ok().filter(|fee| *fee > 0.0);
    let setup_fee =
        setup_fee.map(|fee| format!(" and a setup fee of {fee:.2} {currency},")).unwrap_or_default();
    Ok(StorageBoxSetupStep::Order {
        box_type: box_type.name.clone(),
        price: format!(
            "{} ({size} TB) in {location}, {price:.2} {currency} per month{setup_fee} excluding VAT",
            box_type.name
        ),
    })
}

fn unknown_box_error(name: &str, boxes: &[StorageBox]) -> CliError {
    let known_names: Vec<&str> = boxes.iter().map(|storage_box| storage_box.name.as_str()).collect();
    let known_names = if known_names.is_empty() {
        "the project has no Storage Boxes".to_owned()
    } else {
        known_names.join(", ")
    };
    CliError::usage(format!("no Storage Box named {}; known: {known_names}", name.escape_default()))
}

/// Returns a usable Storage Box, ordering or configuring it as needed. `before_order` is called before an order. The
/// main account's password is discarded, because the token's owner can reset it in the Hetzner console.
///
/// # Errors
/// Returns a [`CliError`] if a request fails or the operator declines.
pub async fn ensure_storage_box(
    api: &StorageBoxClient,
    currency: &str,
    desired: DesiredStorageBox<'_>,
    ui: &Ui,
    before_order: impl Fn() -> Result<(), CliError>,
) -> Result<StorageBox, CliError> {
    let mut progress = ui.progress();
    let poller = Poller::without_timeout(api.poll_interval());

    loop {
        let (boxes, types) = futures::try_join!(api.list_boxes(), api.list_box_types())?;
        match next_step(&desired, &boxes, &types, currency, Timestamp::now())? {
            StorageBoxSetupStep::Order { box_type, price } => {
                ui.confirm(
                    &format!("this orders a Storage Box, billed until you delete it: {price}"),
                    "order",
                )?;
                before_order()?;

                progress.set_status(DEFAULT_BOX_NAME, "ordering the Storage Box");
                let password = generate_password();
                let labels = to_labels(&[MANAGED_BY_LABEL]);
                let order = api.create_box(DEFAULT_BOX_NAME, &box_type, desired.location, &password, &labels);
                wait_for_success(api, order.await?).await?;
            }
            StorageBoxSetupStep::Wait(_) => {
                progress.set_status(DEFAULT_BOX_NAME, "waiting for the Storage Box to be created");
                poller.pause().await;
            }
            StorageBoxSetupStep::EnableAccess { id, prompt } => {
                if let Some(prompt) = prompt {
                    ui.confirm(&prompt, "yes")?;
                }
                progress.set_status(DEFAULT_BOX_NAME, "enabling WebDAV, SMB and external reachability");
                wait_for_success(api, api.enable_access(id).await?).await?;
            }
            StorageBoxSetupStep::EnableDeleteProtection(id) => {
                wait_for_success(api, api.enable_delete_protection(id).await?).await?;
            }
            StorageBoxSetupStep::Ready(storage_box) => {
                progress.finish(DEFAULT_BOX_NAME, "the Storage Box is ready");
                return Ok(*storage_box);
            }
        }
    }
}

/// Returns the required access settings that are disabled on the account `username` or on its Storage Box. With `fix`,
/// enables them and returns an empty list. Returns `None` if the project has no such box.
pub async fn check_access_settings(
    api: &StorageBoxClient,
    username: &str,
    fix: bool,
) -> Result<Option<Vec<&'static str>>, CliError> {
    let main = main_account_name(username);
    let boxes = api.list_boxes().await?;
    let Some(storage_box) = boxes.iter().find(|storage_box| storage_box.username.as_deref() == Some(main))
    else {
        return Ok(None);
    };
    require_unlocked(storage_box)?;

    let accounts = if main == username { Vec::new() } else { api.subaccounts(storage_box.id, "").await? };
    let subaccount = accounts.iter().find(|account| account.username.as_deref() == Some(username));
    let subaccount = subaccount.map(|account| (account.id, account.access_settings.disabled_names()));
    let mut missing = storage_box.access_settings.disabled_names();

    if fix {
        if !missing.is_empty() {
            wait_for_success(api, api.enable_access(storage_box.id).await?).await?;
        }
        if let Some((account, disabled)) = subaccount
            && !disabled.is_empty()
        {
            wait_for_success(api, api.enable_subaccount_access(storage_box.id, account).await?).await?;
        }
        return Ok(Some(Vec::new()));
    }

    missing.extend(subaccount.into_iter().flat_map(|(_, missing)| missing));
    missing.sort_unstable();
    missing.dedup();
    Ok(Some(missing))
}

/// Checks that `disabled`, which lists required access settings, is empty.
///
/// # Errors
/// Fails with `storagebox_access_disabled` otherwise.
pub fn require_access(disabled: &[&str]) -> Result<(), CliError> {
    if disabled.is_empty() {
        return Ok(());
    }
    let message = format!("disabled on the Storage Box: {}", disabled.join(", "));
    Err(CliError::with_remedy(Reason::StorageboxAccessDisabled, message))
}

async fn wait_for_success(api: &StorageBoxClient, action: HetznerAction) -> Result<(), CliError> {
    Ok(api.wait_for_success(action, BOX_ACTION_TIMEOUT).await?)
}

/// Generates a password that meets Hetzner's policy: at least one lowercase letter, uppercase letter, digit and special
/// character.
pub fn generate_password() -> Secret {
    loop {
        let password = Secret::generate();
        if is_generated_password(&password) {
            return password;
        }
    }
}

/// Returns whether the password has the length and the character classes of a generated one.
pub fn is_generated_password(password: &Secret) -> bool {
    let bytes = password.expose().as_bytes();
    let char_classes: [fn(&u8) -> bool; 4] =
        [u8::is_ascii_lowercase, u8::is_ascii_uppercase, u8::is_ascii_digit, |byte| b"-_".contains(byte)];
    bytes.len() >= 32 && char_classes.into_iter().all(|char_class| bytes.iter().any(char_class))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn desired_box<'a>(name: Option<&'a str>) -> DesiredStorageBox<'a> {
        DesiredStorageBox { existing_name: name, location: "fsn1" }
    }

    fn box_with(change: &Value) -> StorageBox {
        let mut text = json!({"id": 7, "name": "files", "username": "u1", "server": "u1.box", "labels": {},
            "access_settings": {"reachable_externally": true, "samba_enabled": true, "webdav_enabled": true}});
        text.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        serde_json::from_value(text).unwrap()
    }

    fn decide(
        desired: &DesiredStorageBox<'_>,
        boxes: &[StorageBox],
    ) -> Result<StorageBoxSetupStep, CliError> {
        let box_type = |name: &str, net: &str, location: &str| json!({"name": name, "size": 1_u64 << 40, "prices": [{"location": location, "price_monthly": {"net": net}}]});
        let types = json!([
            box_type("bx21", "10.9", "fsn1"),
            box_type("bx11", "3.2", "fsn1"),
            box_type("bx01", "1", "hel1")
        ]);
        let types: Vec<StorageBoxType> = serde_json::from_value(types).unwrap();
        next_step(desired, boxes, &types, "EUR", "2026-11-22T20:16:55Z".parse().unwrap())
    }

    #[test]
    fn cheapest_hetzner_storage_box_is_ordered_once_and_unmanaged_boxes_are_ignored() {
        let unmanaged = box_with(&json!({}));
        let StorageBoxSetupStep::Order { box_type, price } =
            decide(&desired_box(None), &[unmanaged]).unwrap()
        else {
            panic!()
        };
        assert_eq!((box_type.as_str(), price.contains("3.20 EUR per month")), ("bx11", true), "{price}");
        let managed_labels = json!({"managed-by": "morpheus"});
        let initializing = box_with(&json!({"labels": managed_labels, "server": null}));
        assert_eq!(decide(&desired_box(None), &[initializing]).unwrap(), StorageBoxSetupStep::Wait(7));
        let unprotected = box_with(&json!({"labels": managed_labels}));
        assert_eq!(
            decide(&desired_box(None), &[unprotected]).unwrap(),
            StorageBoxSetupStep::EnableDeleteProtection(7)
        );
        let ready = box_with(&json!({"labels": managed_labels, "protection": {"delete": true}}));
        assert!(matches!(decide(&desired_box(None), &[ready]).unwrap(), StorageBoxSetupStep::Ready(_)));
    }

    #[test]
    fn operators_own_storage_box_needs_confirmation_before_its_access_settings_change() {
        let restricted = box_with(&json!({"access_settings": {"samba_enabled": true}}));
        let StorageBoxSetupStep::EnableAccess { prompt: Some(prompt), .. } =
            decide(&desired_box(Some("files")), &[restricted]).unwrap()
        else {
            panic!()
        };
        assert!(prompt.contains("WebDAV, external reachability") && prompt.contains("files"), "{prompt}");
        assert!(matches!(
            decide(&desired_box(Some("u1")), &[box_with(&json!({}))]).unwrap(),
            StorageBoxSetupStep::Ready(_)
        ));
        assert!(
            decide(&desired_box(Some("file")), &[box_with(&json!({}))])
                .unwrap_err()
                .message
                .contains("known: files")
        );
    }

    #[test]
    fn locked_storage_box_is_reported_and_neither_used_nor_awaited() {
        let locked = box_with(&json!({"status": "locked", "server": null}));
        let err = decide(&desired_box(Some("files")), &[locked]).unwrap_err();
        assert_eq!(err.reason, Reason::StorageboxLocked);
    }

    #[test]
    fn generated_password_meets_the_hetzner_policy() {
        for _ in 0..100 {
            let password = generate_password();
            let text = password.expose();
            assert!(text.chars().any(|c| c.is_ascii_digit()) && text.contains(['-', '_']));
            assert!((32..=128).contains(&text.len()));
        }
        assert!(!is_generated_password(&"Sh0rt-one".into()));
    }
}
