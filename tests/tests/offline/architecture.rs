//! Checks the workspace's source files against the rules in `docs/ARCHITECTURE.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use crate::repository::{files, read, root};

/// The external crates that a library must not depend on, by its directory.
const FORBIDDEN_DEPENDENCIES: [(&str, &[&str]); 4] = [
    ("crates/basics", &["axum", "async-nats"]),
    ("crates/shared-file", &["tokio", "reqwest", "axum", "async-nats"]),
    ("crates/core", &["axum", "async-nats"]),
    ("cloud-init", &["tokio", "reqwest", "axum"]),
];

/// Path prefixes of the modules that the feature `async` of their crate enables.
const ASYNC_MODULES: [&str; 5] = [
    "crates/core/src/backup/s3.rs",
    "crates/core/src/server_trial.rs",
    "crates/core/src/streams/data_guard.rs",
    "crates/basics/src/http",
    "crates/basics/src/wait.rs",
];

/// The one module that may lock a file.
const FLOCK_MODULE: &str = "crates/shared-file/src/flock.rs";

/// Path prefixes of the implementations of the agent's `Engine` trait.
const ENGINE_IMPLEMENTATIONS: [&str; 3] =
    ["agent/src/servers/engine/nats_server", "agent/src/servers/engine/nimsforest", "agent/src/nimsforest/"];

/// Path prefixes of the agent's modules that work inside a store, even where they do not name its directory.
const STORE_MODULES: [&str; 4] = [
    "agent/src/servers/engine/downgrade_guard.rs",
    "agent/src/servers/engine/store",
    "agent/src/membership/store_identity",
    "crates/host/src/service_user.rs",
];

/// The calls that open, list, change or delete a file by its path.
const PATH_BASED_CALLS: [&str; 13] = [
    "fs::read",
    "fs::write",
    "fs::copy",
    "fs::rename",
    "fs::remove_",
    "fs::create_dir",
    "fs::set_permissions",
    "fs::chown",
    "fs::open",
    "File::open",
    "File::create",
    "File::options",
    "OpenOptions",
];

/// The path-based calls in code that knows a store's directory, by file. Each concerns `/proc` or a file of root.
const CALLS_OUTSIDE_STORES: &[(&str, &[&str])] = &[
    ("nimsforest/random_port.rs", &["read_to_string(PORT_RANGE_FILE)"]),
    ("membership/client_gate.rs", &["fs::read(&self.file)"]),
    ("membership/store_identity.rs", &["/proc/self/mountinfo"]),
    ("reconciler/host_changes.rs", &["/proc/self/mountinfo"]),
    ("servers/ingress.rs", &["fs::read(certificate)"]),
    ("commands/preflight.rs", &["PidRecords"]),
    ("commands/uninstall.rs", &["fs::remove_dir(dir)"]),
    ("engine/nimsforest.rs", &["File::open(binary)"]),
    ("engine/downgrade_guard.rs", &["let files = fs::read_dir", "log_files", "fs::read_dir(root)"]),
    ("store/options_file.rs", &["fs::read_to_string(path)"]),
    ("engine/nats_server.rs", &["fs::write(file.path()"]),
    ("service_user.rs", &["PASSWD_PATH"]),
    ("backup/temp_server.rs", &["fs::Permissions"]),
];

/// A row of the table of crates in `docs/ARCHITECTURE.md`.
struct DocumentedCrate {
    name: String,
    folder: String,
    /// The package names of the workspace's crates that it depends on.
    uses: BTreeSet<String>,
}

/// The other tests take the shipped code from this table.
#[test]
fn table_of_crates_lists_every_program_and_library() {
    let mut expected = BTreeSet::from(["agent", "cli", "cloud-init"].map(str::to_owned));
    for file in files() {
        if let Some(folder) = file.strip_suffix("/Cargo.toml")
            && folder.starts_with("crates/")
        {
            expected.insert(folder.to_owned());
        }
    }

    let documented: BTreeSet<_> = documented_crates().into_iter().map(|row| row.folder).collect();
    assert_eq!(documented, expected, "update the table of crates in docs/ARCHITECTURE.md");
}

#[test]
fn crates_depend_only_on_the_lower_crates_that_the_table_lists() {
    let crates = documented_crates();
    for (index, DocumentedCrate { name, folder, uses }) in crates.iter().enumerate() {
        let manifest = read(&format!("{folder}/Cargo.toml"));
        assert!(manifest.contains(&format!("name = \"{name}\"")), "{folder} is not the crate {name}");

        let declared: BTreeSet<_> = dependencies(&manifest)
            .into_iter()
            .filter(|other| other.starts_with("forest-") || ["morpheus", "xtask"].contains(other))
            .map(str::to_owned)
            .collect();
        assert_eq!(&declared, uses, "{folder}/Cargo.toml differs from the table in docs/ARCHITECTURE.md");

        assert!(
            !uses.contains("forest-agent"),
            "{name} depends on a program; move the shared code to a library"
        );
        for other in uses {
            let is_lower = crates[index + 1..].iter().any(|row| row.name == *other);
            assert!(is_lower, "{name} depends on {other}, which is not below it in docs/ARCHITECTURE.md");
        }
    }
}

/// A rule about a file that has moved would otherwise pass without checking anything.
#[test]
fn paths_in_these_rules_exist() {
    let sources = sources();
    for prefix in
        ASYNC_MODULES.into_iter().chain(ENGINE_IMPLEMENTATIONS).chain(STORE_MODULES).chain([FLOCK_MODULE])
    {
        assert!(sources.iter().any(|file| file.starts_with(prefix)), "no path starts with {prefix}");
    }
    for (suffix, _) in CALLS_OUTSIDE_STORES {
        assert!(sources.iter().any(|file| file.ends_with(suffix)), "no path ends with {suffix}");
    }
}

#[test]
fn crates_have_no_forbidden_dependencies() {
    for (folder, forbidden) in FORBIDDEN_DEPENDENCIES {
        let manifest = read(&format!("{folder}/Cargo.toml"));
        let dependencies = dependencies(&manifest);
        assert!(!dependencies.is_empty(), "{folder}");
        for name in forbidden {
            assert!(!dependencies.contains(name), "{folder} depends on {name}");
            let path = format!("{}::", name.replace('-', "_"));
            assert_eq!(lines_with(folder, &path), [""; 0], "{folder} uses {name}");
        }
    }
}

#[test]
fn jetstream_crate_uses_neither_the_registry_nor_the_signed_document() {
    assert_ne!(
        lines_with("crates/jetstream", "forest_core::"),
        [""; 0],
        "the search no longer finds the crate"
    );
    for module in ["registry", "signed_document"] {
        assert_eq!(
            lines_with("crates/jetstream", module),
            [""; 0],
            "pass in what the crate needs as a value"
        );
    }
}

/// `uninstall` deletes only the files that the table lists.
#[test]
fn agent_takes_the_names_of_its_state_files_from_one_table() {
    let mut files = ["state_dir.join(\"", "runtime_dir.join(\""].map(production_files_with).concat();
    let folders = folders_of_only_the_agent();
    files.retain(|file| is_in_any(file, &folders));

    // It names the password of a trial mount. A row for that would also match the mount point.
    assert_eq!(files, ["agent/src/commands/uninstall.rs"], "add the file to `StateFileKind`");
}

#[test]
fn only_the_mover_changes_replica_counts_and_placement() {
    let is_allowed = |file: &String| {
        file == "crates/jetstream/src/api.rs" || file.starts_with("crates/jetstream/src/mover/")
    };
    for request in [
        "STREAM.UPDATE",
        "STREAM.PEER.",
        "STREAM.MOVE",
        "SERVER.EVACUATE",
        "send_stream_config",
        "send_consumer_config",
    ] {
        let (allowed, mut others): (Vec<_>, Vec<_>) =
            production_files_with(request).into_iter().partition(is_allowed);
        // This file only recognizes requests in a user's permissions.
        others.retain(|file| file != "crates/core/src/spec/users/permissions.rs");
        // This one encodes updates only for the temporary server of a rehearsal.
        others.retain(|file| {
            file != "crates/jetstream/src/declared/operation.rs" || request != "STREAM.UPDATE"
        });
        assert!(!allowed.is_empty(), "the search no longer finds {request}");
        assert_eq!(others, [""; 0], "instead of {request}, give the mover a goal or call `update_stream`");
    }
}

/// The registry protocol and forest-cloud-init must build without an async runtime or an HTTP client.
#[test]
fn basics_and_core_use_tokio_and_reqwest_only_in_their_optional_modules() {
    for folder in ["crates/basics", "crates/core"] {
        let manifest = read(&format!("{folder}/Cargo.toml"));
        for name in ["tokio", "reqwest"] {
            let declaration = format!("\n{name} = {{ workspace = true, optional = true }}");
            assert!(manifest.contains(&declaration), "{name} must be an optional dependency of {folder}");

            let mut uses = lines_with(folder, &format!("{name}::"));
            uses.retain(|line| !ASYNC_MODULES.iter().any(|module| line.starts_with(module)));
            assert_eq!(uses, [""; 0], "{name} is allowed only in {ASYNC_MODULES:?}");
        }
    }

    for folder in folders_of("forest-cloud-init") {
        let manifest = read(&format!("{folder}/Cargo.toml"));
        for line in manifest.lines().filter(|line| line.starts_with("forest-")) {
            assert!(!line.contains("async"), "{folder} must not enable the feature: {line}");
        }
    }
}

/// `make demo` builds xtask together with the two programs. Another dependency or feature could change how their shared
/// dependencies are compiled, and a later build of the programs alone would then compile those again.
#[test]
fn xtask_crate_requires_only_dependencies_that_the_agent_or_cli_crate_also_has() {
    let manifests = ["agent/Cargo.toml", "cli/Cargo.toml", "xtask/Cargo.toml"].map(read);
    let [agent, cli, xtask] = manifests.each_ref().map(|manifest| {
        let section = manifest.lines().skip_while(|line| *line != "[dependencies]").skip(1);
        section.take_while(|line| !line.starts_with('[')).collect::<Vec<_>>()
    });
    assert!(!xtask.is_empty());
    let binaries = ["forest-agent.workspace = true", "morpheus.workspace = true"];
    for line in xtask.iter().filter(|line| line.contains('=') && !line.contains("optional = true")) {
        assert!(
            agent.contains(line) || cli.contains(line) || binaries.contains(line),
            "neither program declares `{line}`; put it behind a feature of xtask"
        );
    }
}

#[test]
fn modules_import_only_from_lower_layers() {
    let documented = documented_layers();
    for folder in ["agent/src", "cli/src", "crates/core/src"] {
        assert!(documented.contains_key(folder), "docs/ARCHITECTURE.md lists no layers for {folder}");
    }

    for (folder, layers) in documented {
        let layer = |module: &str| layers.iter().position(|layer| layer.iter().any(|name| name == module));
        for module in layers.iter().flatten() {
            let path = root().join(&folder).join(module);
            assert!(
                path.exists() || path.with_extension("rs").exists(),
                "docs/ARCHITECTURE.md lists {folder}/{module}, which does not exist"
            );
        }

        for file in sources() {
            let Some(module) = file.strip_prefix(&format!("{folder}/")).and_then(module_of) else {
                continue;
            };
            let code = read(&file);
            let own = layer(module).unwrap_or_else(|| {
                panic!("{folder}/{module} is in no layer: add it to docs/ARCHITECTURE.md, above its imports")
            });
            for other in imports(&code).iter().filter(|other| *other != module) {
                assert!(
                    layer(other).is_none_or(|below| below > own),
                    "{file} imports crate::{other}, which is not in a lower layer than {module}. Move the \
                     shared code to a lower layer or pass it in as a value; if {module} belongs in a higher \
                     layer, move it there in docs/ARCHITECTURE.md"
                );
            }
        }
    }
}

#[test]
fn imports_are_found_after_the_declaration_of_a_test_module() {
    let code =
        "#[cfg(test)]\nmod tests;\nuse crate::spec;\n#[cfg(test)]\nmod tests {\nuse crate::testing;\n}";
    assert_eq!(imports(code), BTreeSet::from(["spec".to_owned()]));
}

#[test]
fn paths_in_the_architecture_map_and_the_contributors_guide_exist() {
    let is_path = |span: &&str| span.contains("/src/") && !span.contains(char::is_whitespace);

    for page in ["docs/ARCHITECTURE.md", "CONTRIBUTING.md", "tests/README.md"] {
        let text = read(page);
        let paths: Vec<_> = text.split('`').filter(is_path).collect();
        assert!(!paths.is_empty(), "the search no longer finds the paths in {page}");

        for path in paths {
            assert!(root().join(path).exists(), "{page} names {path}, which does not exist");
        }
    }
}

#[test]
fn every_finding_is_cited_by_the_code_that_works_around_it() {
    let citing = files().into_iter().filter(|file| file.ends_with(".rs") || file.ends_with(".md"));
    let text: String = citing.map(|file| read(&file)).collect();
    let mut uncited = Vec::from_iter(files());
    uncited.retain(|file| file.starts_with("findings/") && !text.contains(file.as_str()));
    assert_eq!(uncited, [""; 0], "cite each at its workaround, or delete it");
}

/// The limit only catches a file that has clearly outgrown one subject. Split such a file; never compress its code.
#[test]
fn source_files_stay_within_the_line_count_limit() {
    for file in sources() {
        let limit = if file.ends_with("src/main.rs") { 60 } else { 1000 };
        let lines = read(&file).lines().count();
        assert!(lines <= limit, "{file} has {lines} lines; the limit is {limit}");
    }
}

#[test]
fn lints_are_never_suppressed_with_allow() {
    let outer = ["#[", "allow("].concat();
    let inner = ["#![", "allow("].concat();
    assert_eq!(lines_with("", &outer), [""; 0]);
    assert_eq!(lines_with("", &inner), [""; 0]);
}

#[test]
fn errors_are_never_plain_strings() {
    for file in sources().iter().filter(|file| *file != file!()) {
        assert_eq!(
            string_errors(&read(file)),
            [""; 0],
            "{file} uses a string as an error; use an enum if callers distinguish cases, `Fault` or \
             `CliError` if it becomes one, or anyhow if it is only reported"
        );
    }
}

#[test]
fn string_errors_are_found_in_nested_and_multi_line_types() {
    let code =
        "Result<Result<(), String>, Fault> Result<\n(A, fn() -> B),\n&'static str,\n> type Err = String;";
    assert_eq!(string_errors(code), ["String", "&'staticstr", "String"]);
    assert_eq!(string_errors("Result<String> Result<(u8, String), E> io::Result<Map<K, String>>"), [""; 0]);
}

#[test]
fn at_most_four_agent_files_outside_the_engine_implementations_mention_the_engine_kind() {
    let mut lines = Vec::new();
    for folder in folders_of_only_the_agent() {
        lines.extend(lines_with(&folder, "EngineKind"));
        lines.extend(lines_with(&folder, "settings.engine.kind"));
    }

    let files: BTreeSet<_> = lines
        .iter()
        .filter_map(|line| line.split(':').next())
        .filter(|file| !ENGINE_IMPLEMENTATIONS.iter().any(|prefix| file.starts_with(prefix)))
        .collect();
    assert!(files.contains("agent/src/servers/engine/mod.rs"), "the search no longer finds the engine kind");
    assert!(
        files.len() <= 4,
        "{files:?} mention the engine kind; use a method of `Engine` or a field of `EngineProperties` instead"
    );
}

/// Some of these compile for Android or macOS, and fail only when they run.
#[test]
fn morpheus_uses_linux_only_interfaces_only_through_the_platform_module() {
    for folder in folders_of("morpheus") {
        let folder = format!("{folder}/src");
        for interface in ["\"/proc", "pidfd_", "openat2(", "OFlags::PATH", "ClockId::Boottime"] {
            let mut uses = lines_with(&folder, interface);
            uses.retain(|line| !line.starts_with("crates/basics/src/platform/"));
            assert_eq!(uses, [""; 0], "{interface} is allowed only in forest_basics::platform");
        }

        let mut uses = lines_with(&folder, "TrustRoots::System");
        // This file implements the variant for the agent.
        uses.retain(|line| !line.starts_with("crates/basics/src/http.rs"));
        assert_eq!(uses, [""; 0], "use system_roots::load");
    }
}

#[test]
fn only_one_source_module_uses_the_file_locking_crate() {
    let is_elsewhere = |line: &String| {
        line.contains("/src/") && !line.starts_with("tests/") && !line.starts_with(FLOCK_MODULE)
    };
    let matches: Vec<_> = lines_with("", "fs2::").into_iter().filter(is_elsewhere).collect();
    assert_eq!(matches, [""; 0], "file locking is allowed only in {FLOCK_MODULE}");
}

#[test]
fn agent_accesses_the_engines_directories_only_through_engine_dir() {
    let mut violations = Vec::new();
    for file in production_sources(&folders_of_only_the_agent()) {
        let text = read(&file);
        let code = without_inline_tests(&text);
        let knows_store = STORE_MODULES.iter().any(|prefix| file.starts_with(prefix))
            || ["data_dir", "store_dir", "stores_dir"].iter().any(|name| code.contains(name));
        if !knows_store || file == "crates/host/src/engine_dir.rs" {
            continue;
        }
        let allowed = CALLS_OUTSIDE_STORES.iter().filter(|(name, _)| file.ends_with(name));
        let allowed: Vec<_> = allowed.flat_map(|(_, calls)| *calls).collect();
        let calls = code.lines().filter(|line| PATH_BASED_CALLS.iter().any(|call| line.contains(call)));
        let unknown = calls.filter(|line| !allowed.iter().any(|call| line.contains(**call)));
        violations.extend(unknown.map(|line| format!("{file}: {}", line.trim())));
    }
    assert_eq!(violations, [""; 0], "use `EngineOwnedDir`, or list the call if only root controls its path");
}

#[test]
fn commands_read_logs_only_through_the_function_that_redacts_them() {
    let callers = lines_with("cli", ".log_source(");
    assert!(matches!(&callers[..], [caller] if caller.starts_with("cli/src/observe/logs.rs")), "{callers:?}");
}

/// Package sources belong in each machine's own configuration. `Cargo.lock` is exempt because Cargo generates it.
#[test]
fn no_repository_file_hardcodes_the_hostname_of_a_package_registry() {
    let hosts =
        [("crates", "io"), ("pypi", "org"), ("pythonhosted", "org"), ("npmjs", "org"), ("deb.debian", "org")]
            .map(|(name, domain)| format!("{name}.{domain}"));
    for file in files().iter().filter(|file| !file.ends_with("Cargo.lock")) {
        let text = String::from_utf8_lossy(&fs::read(root().join(file)).unwrap()).into_owned();
        for host in &hosts {
            assert!(!text.contains(host), "{file} names {host}");
        }
    }
}

/// Returns the table of crates in `docs/ARCHITECTURE.md`, with the highest crate first.
fn documented_crates() -> Vec<DocumentedCrate> {
    let text = read("docs/ARCHITECTURE.md");
    let rows = text.lines().skip_while(|line| !line.starts_with("| Crate |")).skip(2);

    let mut crates = Vec::new();
    for row in rows.take_while(|line| line.starts_with('|')) {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let ["", name, folder, _contents, uses, ""] = cells[..] else {
            panic!("this row of the table of crates does not have four cells: {row}");
        };
        crates.push(DocumentedCrate {
            name: name.to_owned(),
            folder: folder.trim_matches('`').to_owned(),
            uses: uses.split_terminator(", ").map(|other| format!("forest-{other}")).collect(),
        });
    }
    crates
}

/// Returns the directories of `program` and of every library that is compiled into it.
fn folders_of(program: &str) -> Vec<String> {
    let mut names = BTreeSet::from([program.to_owned()]);
    let mut folders = Vec::new();
    // One pass is enough, because each crate is listed above those that it uses.
    for row in documented_crates() {
        if names.contains(&row.name) {
            names.extend(row.uses);
            folders.push(row.folder);
        }
    }

    assert!(!folders.is_empty(), "the table of crates does not list {program}");
    folders
}

/// Returns the directories of forest-agent and of the libraries that it does not share with morpheus.
fn folders_of_only_the_agent() -> Vec<String> {
    let of_morpheus = folders_of("morpheus");
    folders_of("forest-agent").into_iter().filter(|folder| !of_morpheus.contains(folder)).collect()
}

fn is_in_any(file: &str, folders: &[String]) -> bool {
    folders.iter().any(|folder| Path::new(file).starts_with(folder))
}

/// Returns the module layers listed in `docs/ARCHITECTURE.md`, keyed by directory, with the highest layer first.
fn documented_layers() -> BTreeMap<String, Vec<Vec<String>>> {
    let text = read("docs/ARCHITECTURE.md");
    let diagrams = text.split("```text\nlayers of ").skip(1);
    let diagram = |diagram: &str| {
        let mut lines = diagram.lines().take_while(|line| *line != "```");
        let folder = lines.next().unwrap_or_default().to_owned();
        let modules =
            |line: &str| line.split_whitespace().take_while(|word| *word != "#").map(str::to_owned).collect();
        (folder, lines.map(modules).collect())
    };
    diagrams.map(diagram).collect()
}

/// Returns the top-level module of a path relative to `src`, or `None` for crate roots and test code.
fn module_of(path: &str) -> Option<&str> {
    if ["lib.rs", "main.rs"].contains(&path) || is_test_file(path) {
        return None;
    }
    path.trim_end_matches(".rs").split('/').next()
}

fn is_test_file(path: &str) -> bool {
    // Elsewhere, a module called `model` is the simulation for a property test.
    let may_be_simulation = !path.contains("registry/model");
    let mut modules = path.trim_end_matches(".rs").split('/');
    modules.any(|name| name == "tests" || name.ends_with("_tests") || (name == "model" && may_be_simulation))
}

/// Returns `text` up to its inline test module. Production code may follow a mere `mod tests;`.
pub(crate) fn without_inline_tests(text: &str) -> &str {
    text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default()
}

/// Returns the top-level modules that non-test code refers to as `crate::module` or in `crate::{…}`.
fn imports(text: &str) -> BTreeSet<String> {
    let code = without_inline_tests(text);
    let code: Vec<_> = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let mut modules = BTreeSet::new();
    let name = |text: &str| text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>();
    for rest in code.join("\n").split("crate::").skip(1) {
        let Some(list) = rest.strip_prefix('{') else {
            modules.insert(name(rest));
            continue;
        };
        let mut depth = 0;
        let mut at_item_start = true;
        for (index, c) in list.char_indices() {
            match c {
                '}' if depth == 0 => break,
                '{' => depth += 1,
                '}' => depth -= 1,
                ',' if depth == 0 => at_item_start = true,
                c if at_item_start && c.is_alphabetic() => {
                    modules.insert(name(&list[index..]));
                    at_item_start = false;
                }
                _ => {}
            }
        }
    }
    modules
}

/// Returns the string types, without whitespace, that `text` uses as the error of a `Result` or of a trait.
fn string_errors(text: &str) -> Vec<String> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    let code =
        lines.flat_map(str::split_whitespace).collect::<String>().replace("->", "").replace("::<", "<");
    let after = |prefix| code.match_indices(prefix).map(|(at, prefix)| &code[at + prefix.len()..]);
    let of_results = ["Result<", "Ok<"].into_iter().flat_map(after).filter_map(|arguments| {
        let mut depth = 0;
        let (_, error) = arguments.split_once(|c| {
            depth += i32::from("<([".contains(c)) - i32::from(">)]".contains(c));
            depth < 0 || (depth == 0 && c == ',')
        })?;
        (depth == 0).then_some(error)
    });
    let of_traits = ["typeErr=", "typeError="].into_iter().flat_map(after);
    let names = of_results.chain(of_traits).filter_map(|rest| rest.split([',', '>', ';']).next());
    let is_string = |name: &&str| *name == "String" || (name.starts_with('&') && name.ends_with("str"));
    names.filter(is_string).map(str::to_owned).collect()
}

fn sources() -> Vec<String> {
    files().into_iter().filter(|file| file.ends_with(".rs")).collect()
}

/// Returns the non-comment lines in `folder` that contain `text`, formatted as `file: line`.
fn lines_with(folder: &str, text: &str) -> Vec<String> {
    assert!(root().join(folder).is_dir(), "the directory {folder} does not exist");

    let mut matches = Vec::new();
    for file in sources().iter().filter(|file| Path::new(file).starts_with(folder)) {
        let content = read(file);
        let code = content.lines().filter(|line| !line.trim_start().starts_with("//"));
        matches.extend(code.filter(|line| line.contains(text)).map(|line| format!("{file}: {line}")));
    }
    matches
}

/// Returns the source files of the crates in `folders`, without those of tests.
fn production_sources(folders: &[String]) -> Vec<String> {
    let mut files = sources();
    files.retain(|file| is_in_any(file, folders) && file.contains("/src/") && !is_test_file(file));
    files
}

pub(crate) fn shipped_sources() -> Vec<String> {
    production_sources(&Vec::from_iter(documented_crates().into_iter().map(|row| row.folder)))
}

/// Returns the files of the shipped crates that contain `text` outside comments and tests.
fn production_files_with(text: &str) -> Vec<String> {
    let mut files = shipped_sources();
    files.retain(|file| {
        let content = read(file);
        let code = without_inline_tests(&content);
        code.lines().any(|line| line.contains(text) && !line.trim_start().starts_with("//"))
    });
    files
}

/// Returns the crate names in all dependency sections of a manifest.
fn dependencies(manifest: &str) -> BTreeSet<&str> {
    let mut inside = false;
    let mut names = BTreeSet::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            inside = line.ends_with("dependencies]");
        } else if inside && let Some(end) = line.find(['.', ' ', '=']) {
            names.insert(&line[..end]);
        }
    }
    names
}
