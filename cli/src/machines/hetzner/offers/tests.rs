use serde_json::json;

use super::*;

fn now() -> Timestamp {
    "2026-11-22T20:16:55Z".parse().unwrap()
}

fn sample_server_type(name: &str, arch: &str, price: &str, location_names: &[&str]) -> HetznerServerType {
    let prices: Vec<_> = location_names
        .iter()
        .map(|location_name| json!({"location": location_name, "price_monthly": {"net": price, "gross": price}}))
        .collect();
    let locations: Vec<_> = location_names
        .iter()
        .map(|location_name| json!({"name": location_name, "available": true}))
        .collect();
    let text = json!({"name": name, "cores": 2, "memory": 4.0, "architecture": arch, "prices": prices, "locations": locations});
    serde_json::from_value(text).unwrap()
}

fn catalogue() -> HetznerServerCatalogue {
    let location =
        |name: &str, zone: &str| DatacenterLocation { name: name.to_owned(), network_zone: zone.to_owned() };
    let image = |id: u64, arch: &str| OsImage {
        id,
        name: Some("debian-13".to_owned()),
        architecture: arch.to_owned(),
        deprecated: None,
        deprecation: None,
    };
    HetznerServerCatalogue {
        types: vec![
            sample_server_type("cpx22", "x86", "6.49", &["fsn1", "hel1"]),
            sample_server_type("cx23", "x86", "3.49", &["fsn1", "nbg1"]),
            sample_server_type("cax11", "arm", "3.29", &["fsn1"]),
        ],
        locations: vec![
            location("nbg1", "eu"),
            location("fsn1", "eu"),
            location("hel1", "eu"),
            location("ash", "us"),
        ],
        images: vec![image(1, "x86"), image(2, "arm")],
        currency: "EUR".to_owned(),
    }
}

fn machine(server_type: Option<&str>, fallback: &[&str]) -> HetznerSpec {
    HetznerSpec {
        server_type: server_type.map(str::to_owned),
        server_type_fallback: fallback.iter().map(|name| (*name).to_owned()).collect(),
        ..HetznerSpec::default()
    }
}

/// Returns the offers for a new forest.
fn first_offers(
    spec: &HetznerSpec,
    catalogue: &HetznerServerCatalogue,
) -> Result<Vec<HetznerServerOffer>, CliError> {
    catalogue.check_new_values(spec, &HetznerSpec::default())?;
    rank_offers(&OfferRequest::for_new_forest(spec), catalogue, now())
}

/// Returns the offers with which `grow` extends a forest that has one x86 server.
fn growth_summaries(
    spec: &HetznerSpec,
    (name, cores, location): (&str, u32, &str),
    catalogue: &HetznerServerCatalogue,
) -> Vec<String> {
    let server_type = json!({"name": name, "cores": cores, "memory": 4, "architecture": "x86"});
    let server = json!({"id": 1, "name": "n", "server_type": server_type, "location": {"name": location}});
    let servers = [serde_json::from_value(server).unwrap()];
    let request =
        OfferRequest { spec, servers: &servers, architecture: Some("x86_64"), allows_unlisted_types: true };
    summarize(&rank_offers(&request, catalogue, now()).unwrap())
}

fn offer_summaries(spec: &HetznerSpec, catalogue: &HetznerServerCatalogue) -> Vec<String> {
    summarize(&first_offers(spec, catalogue).unwrap())
}

fn summarize(offers: &[HetznerServerOffer]) -> Vec<String> {
    offers
        .iter()
        .map(|offer| format!("{}@{} {}", offer.server_type, offer.location, offer.image_id))
        .collect()
}

#[test]
fn preferred_hetzner_server_type_is_tried_in_all_nearby_locations_before_other_types() {
    let config = machine(Some("cx23"), &["cpx22"]);
    assert_eq!(
        offer_summaries(&config, &catalogue()),
        ["cx23@fsn1 1", "cx23@nbg1 1", "cpx22@fsn1 1", "cpx22@hel1 1"]
    );
    assert_eq!(
        offer_summaries(&machine(Some("cax11"), &["cx23"]), &catalogue()),
        ["cax11@fsn1 2"],
        "fallback types of another architecture must be skipped"
    );
    assert_eq!(
        offer_summaries(&machine(None, &[]), &catalogue()),
        ["cx23@fsn1 1", "cx23@nbg1 1", "cpx22@fsn1 1", "cpx22@hel1 1"],
        "the cheapest type must come first"
    );
}

#[test]
fn retired_hetzner_server_types_are_skipped_when_choosing_what_to_order() {
    let mut catalogue = catalogue();
    let notice = DeprecationNotice { unavailable_after: "2026-01-01T00:00:00Z".to_owned() };
    catalogue.types[1].locations[0].deprecation = Some(notice.clone());
    let config = machine(Some("cx23"), &["cpx22"]);
    assert_eq!(offer_summaries(&config, &catalogue), ["cx23@nbg1 1", "cpx22@fsn1 1", "cpx22@hel1 1"]);
    catalogue.types[1].deprecation = Some(notice);
    assert_eq!(offer_summaries(&config, &catalogue), ["cpx22@fsn1 1", "cpx22@hel1 1"]);
    let err = first_offers(&machine(Some("cx23"), &[]), &catalogue).unwrap_err();
    assert_eq!(err.reason, Reason::HetznerUnavailable);
}

#[test]
fn unknown_hetzner_server_type_or_location_in_the_config_is_named_in_the_error() {
    let error_message = |config: &HetznerSpec| {
        let err = first_offers(config, &catalogue()).unwrap_err();
        assert_eq!(err.reason, Reason::ConfigInvalid);
        err.message
    };
    let message = error_message(&machine(Some("cx24"), &[]));
    assert!(
        message.contains("unknown value `cx24` (did you mean cx23?); valid values: cpx22, cx23, cax11"),
        "{message}"
    );
    let message = error_message(&HetznerSpec { locations: vec!["fsn2".to_owned()], ..machine(None, &[]) });
    assert!(message.contains("locations: unknown value `fsn2` (did you mean fsn1?)"), "{message}");
    let message = error_message(&machine(Some("cx23"), &["cx24"]));
    assert!(message.contains("server_type_fallback: unknown value `cx24`"), "{message}");
    let without_images = HetznerServerCatalogue { images: Vec::new(), ..catalogue() };
    assert!(
        first_offers(&machine(None, &[]), &without_images)
            .unwrap_err()
            .message
            .contains("no image debian-13 exists for x86")
    );
}

/// Returns a catalogue with the prices of June 2026, in which the three cheapest types belong to one family.
fn catalogue_with_real_prices() -> HetznerServerCatalogue {
    let types = [("cpx22", "19.49"), ("cx43", "15.99"), ("cx23", "5.49"), ("cx33", "8.49")]
        .map(|(name, price)| sample_server_type(name, "x86", price, &["fsn1", "ash"]));
    HetznerServerCatalogue { types: types.into(), ..catalogue() }
}

#[test]
fn default_offers_span_families_in_order_of_price_and_the_expensive_ones_need_consent() {
    let offers = first_offers(&machine(None, &[]), &catalogue_with_real_prices()).unwrap();
    let summaries: Vec<_> = offers
        .iter()
        .map(|offer| (offer.server_type.as_str(), offer.costs_much_more_than(&offers[0])))
        .collect();
    assert_eq!(summaries, [("cx23", false), ("cx33", false), ("cx43", true), ("cpx22", true)]);
}

#[test]
fn fallback_types_are_used_without_a_configured_server_type() {
    let config = machine(None, &["cpx22", "cx23", "cx43"]);
    assert_eq!(
        offer_summaries(&config, &catalogue_with_real_prices()),
        ["cx23@fsn1 1", "cx43@fsn1 1", "cpx22@fsn1 1"]
    );
}

#[test]
fn new_nodes_stay_in_the_zone_of_their_forest_and_are_no_smaller_than_its_servers() {
    let mut catalogue = catalogue_with_real_prices();
    catalogue.types[0].cores = 8;
    catalogue.types[1].cores = 8;
    assert_eq!(
        growth_summaries(&machine(None, &[]), ("cpx22", 8, "ash"), &catalogue),
        ["cpx22@ash 1", "cx43@ash 1"]
    );
}

#[test]
fn new_nodes_prefer_the_location_of_their_forest_to_the_default_one() {
    assert_eq!(growth_summaries(&machine(None, &[]), ("cx23", 2, "nbg1"), &catalogue())[0], "cx23@nbg1 1");
}

#[test]
fn type_that_has_left_the_catalogue_gives_way_to_a_fallback_or_else_to_one_that_is_as_large() {
    let mut catalogue = catalogue_with_real_prices();
    catalogue.types[1].cores = 8;
    let offers = |spec| growth_summaries(&spec, ("cx41", 8, "fsn1"), &catalogue);

    assert_eq!(offers(machine(Some("cx41"), &["cx51", "cpx22"])), ["cpx22@fsn1 1"]);
    assert_eq!(offers(machine(Some("cx41"), &["cx51"])), ["cx43@fsn1 1"]);
    assert_eq!(offers(machine(None, &[])), ["cx43@fsn1 1"]);
}

#[test]
fn forest_without_servers_keeps_its_architecture_after_its_type_has_left_the_catalogue() {
    let spec = &machine(Some("cax10"), &["cx23"]);
    let request =
        OfferRequest { spec, servers: &[], architecture: Some("aarch64"), allows_unlisted_types: true };

    assert_eq!(summarize(&rank_offers(&request, &catalogue(), now()).unwrap()), ["cax11@fsn1 2"]);
}

#[test]
fn deprecated_image_is_reported_in_both_formats_of_the_api() {
    let mut catalogue = catalogue();
    let offer = first_offers(&machine(None, &[]), &catalogue).unwrap().remove(0);
    assert_eq!(catalogue.image_warning(&offer), None);
    for (key, value) in [("deprecated", json!("2026-09-01T00:00:00Z")), ("deprecation", json!({}))] {
        catalogue.images[0] =
            serde_json::from_value(json!({"id": 1, "name": "debian-13", key: value})).unwrap();
        assert!(catalogue.image_warning(&offer).unwrap().contains("deprecated the image debian-13"));
    }
}

#[test]
fn default_image_runs_binaries_that_were_built_on_ubuntu_24_04() {
    let glibc = |image| crate::binaries::elf::image_glibc_version(image).unwrap();
    assert!(glibc(DEFAULT_IMAGE) >= glibc("ubuntu-24.04"));
}

#[test]
fn spec_orders_the_locations_and_allows_only_its_own_server_type() {
    let mut catalogue = catalogue();
    catalogue.types.push(sample_server_type("cx33", "x86", "5.49", &["fsn1", "nbg1", "hel1"]));
    let rank = |locations: [&str; 2]| {
        let spec =
            HetznerSpec { locations: locations.map(str::to_owned).to_vec(), ..machine(Some("cx33"), &[]) };
        first_offers(&spec, &catalogue)
    };
    let offers = rank(["hel1", "fsn1"]).unwrap();
    let offers: Vec<String> =
        offers.iter().map(|offer| format!("{}@{}", offer.server_type, offer.location)).collect();
    assert_eq!(offers, ["cx33@hel1", "cx33@fsn1", "cx33@nbg1"]);
    assert!(rank(["hel1", "ash"]).unwrap_err().message.contains("network zone of hel1"));
}
