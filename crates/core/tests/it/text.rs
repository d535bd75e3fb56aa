//! Checks the file content after complete updates. Data from other programs must be preserved byte for byte.

use forest_core::registry::{
    NodeLivenessResults, NodePorts, NodeRegistration, Registry, add_tombstone, diff, register,
};
use forest_shared_file::testing::VirtualClock;
use forest_shared_file::{
    Clock as _, FileUpdateOptions, FileUpdateOutcome, ProcessIdentity, RegistryTimeouts, SharedFilePaths,
    read, update,
};
use jiff::Timestamp;

use crate::fixture::{RegistryFixture, TempDirFixture, create_options, grove};

const BEFORE: &str = r#"{
  "zeta": {
    "b": 1.10,
    "a": 12345678901234567890123
  },
  "version": 1,
  "updated_at": "2020-01-01T00:00:00Z",
  "forests": {
    "grove": {
      "size": "small",
      "weight": 1e-7,
      "id": "grove",
      "next_node": 4
    }
  },
  "nodes": {
    "elm": null,
    "grove": [
      {
        "colour": "grün \"x\"",
        "id": "n9",
        "ip": "",
        "metadata": {
          "rack": "7"
        },
        "score": -0.50
      }
    ]
  },
  "alpha": []
}
"#;

#[test]
fn hundred_node_registrations_leave_unrelated_keys_of_the_registry_file_unchanged() {
    let fixture = TempDirFixture::new();
    fixture.write_file("registry.json", BEFORE.as_bytes());
    let clock = VirtualClock::new(Timestamp::now());
    let timeouts = RegistryTimeouts::default();
    let owner = ProcessIdentity::current("me");
    let backend = fixture.backend();
    for port in 0..100 {
        let mut registration = NodeRegistration {
            forest: grove(),
            node: "n1".parse().unwrap(),
            address: "fd00::1".parse().unwrap(),
            source_addresses: Vec::new(),
            instance: "me".to_owned(),
            ports: NodePorts::default(),
            engine_version: None,
            accepted_downgrade: None,
            now: "2026-11-22T20:16:55Z".parse().unwrap(),
            probes: NodeLivenessResults::default(),
        };
        registration.ports.health += port;
        update(&*backend, &clock, &owner, &timeouts, &create_options(), |registry| {
            register(registry, &registration).map(|change| change.registry)
        })
        .unwrap();
    }
    let after = read::<Registry>(&*backend, &clock, &timeouts, &SharedFilePaths::default()).unwrap();
    let after = String::from_utf8(after.bytes).unwrap();
    let expected = r#"--- registry.json
+++ registry.json
@@ -4,7 +4,7 @@
     "a": 12345678901234567890123
   },
   "version": 1,
-  "updated_at": "2020-01-01T00:00:00Z",
+  "updated_at": "2026-11-22T20:16:55Z",
   "forests": {
     "grove": {
       "size": "small",
@@ -24,8 +24,21 @@
           "rack": "7"
         },
         "score": -0.50
+      },
+      {
+        "id": "n1",
+        "ip": "fd00::1",
+        "forest_id": "grove",
+        "ipv6": "fd00::1",
+        "status": "active",
+        "created_at": "2026-11-22T20:16:55Z",
+        "metadata": {
+          "instance": "me",
+          "health_port": "8322"
+        }
       }
     ]
   },
-  "alpha": []
+  "alpha": [],
+  "revision": "4e7579ee.100"
 }
"#;
    assert_eq!(diff::unified("registry.json", BEFORE, &after), expected);
}

#[test]
fn shared_json_file_in_a_subdirectory_is_updated_and_restored_like_the_registry_file() {
    let fixture = TempDirFixture::new();
    let clock = VirtualClock::new(Timestamp::now());
    let timeouts = RegistryTimeouts::default();
    let owner = ProcessIdentity::current("me");
    let backend = fixture.backend();
    let options = FileUpdateOptions {
        files: SharedFilePaths::new("secrets/grove.json"),
        create_missing: true,
        intent: None,
    };
    let set = || {
        update(&*backend, &clock, &owner, &timeouts, &options, |secrets: &Registry| {
            Ok::<_, !>(add_tombstone(secrets, &grove(), &"n1".parse().unwrap(), clock.now()))
        })
    };
    let err = set().unwrap_err();
    assert!(err.to_string().contains("secrets/"), "{err}");
    assert_eq!(fixture.leftovers(), [""; 0]);

    backend.mkdir("secrets").unwrap();
    assert_eq!(set().unwrap(), FileUpdateOutcome::Committed { restored: None });
    assert_eq!(set().unwrap(), FileUpdateOutcome::Unchanged);
    assert_eq!(fixture.read_file("secrets/grove.json"), fixture.read_file("secrets/.grove.last-good.json"));
    fixture.write_file("secrets/grove.json", b"");
    let copy = match set().unwrap() {
        FileUpdateOutcome::Committed { restored } => restored.unwrap().quarantined.unwrap(),
        FileUpdateOutcome::Unchanged => panic!("the registry must be restored"),
    };
    assert!(copy.starts_with("secrets/grove.json.corrupt-20"), "{copy}");
    assert_eq!(fixture.leftovers(), ["secrets"]);
}
