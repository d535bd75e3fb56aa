//! Checks that no files of the shipped crates import each other in a circle. A module and those inside it belong together,
//! so imports between them do not count.

use std::collections::{BTreeMap, BTreeSet};

use crate::architecture::{shipped_sources, without_inline_tests};
use crate::repository::read;

/// The directory of a module's crate, followed by the module's path.
type Module = Vec<String>;

#[test]
fn no_files_import_each_other() {
    let mut code = BTreeMap::new();
    for file in shipped_sources().iter().filter(|file| !file.ends_with("/main.rs")) {
        code.insert(module_of(file), read(file));
    }
    assert_eq!(find_cycles(&code), [""; 0], "move what these modules share into a file of its own");
}

#[test]
fn cycle_is_found_through_nested_lists_and_inline_paths() {
    let code = [
        ("x/src/a.rs", "mod inner;\nuse crate::{b::{self, B}, d};"),
        ("x/src/a/inner.rs", "use super::A;"),
        ("x/src/b/mod.rs", "fn f() { super::c::run() }"),
        ("x/src/c.rs", "use crate::a::A as Other;"),
        ("x/src/d.rs", "// crate::a"),
    ];
    let code = code.map(|(file, text)| (module_of(file), text.to_owned())).into();
    assert_eq!(find_cycles(&code), ["x::a", "x::b", "x::c"]);
}

fn module_of(file: &str) -> Module {
    let (folder, path) = file.split_once("/src/").unwrap();
    let names = path.trim_end_matches(".rs").split('/').filter(|name| !["mod", "lib"].contains(name));
    [folder].into_iter().chain(names).map(str::to_owned).collect()
}

/// Returns the modules that can reach themselves.
fn find_cycles(code: &BTreeMap<Module, String>) -> Vec<String> {
    let mut imports = BTreeMap::new();
    for (module, text) in code {
        let targets = paths(text).into_iter().map(|path| resolve(module, &path, code));
        let targets = targets.filter(|target| !target.starts_with(module) && !module.starts_with(target));
        imports.insert(module, targets.collect::<BTreeSet<_>>());
    }

    let reaches_itself = |start: &&Module| {
        let mut seen = BTreeSet::new();
        let mut pending = Vec::from_iter(&imports[start]);
        while let Some(module) = pending.pop() {
            if seen.insert(module) {
                pending.extend(&imports[module]);
            }
        }
        seen.contains(*start)
    };
    code.keys().filter(reaches_itself).map(|module| module.join("::")).collect()
}

/// Returns the innermost module that `path` names in the module `from`.
fn resolve(from: &Module, path: &[&str], modules: &BTreeMap<Module, String>) -> Module {
    let mut module = from.clone();
    for name in path {
        match *name {
            "crate" => module.truncate(1),
            "super" => drop(module.pop()),
            _ => {
                module.push((*name).to_owned());
                if !modules.contains_key(&module) {
                    module.pop();
                    break;
                }
            }
        }
    }
    module
}

/// Returns the paths that begin with `crate` or `super` outside comments and tests. Each item of a list is one.
fn paths(text: &str) -> Vec<Vec<&str>> {
    let lines = without_inline_tests(text).lines().filter(|line| !line.trim_start().starts_with("//"));
    let is_in_name = |character: char| character.is_alphanumeric() || character == '_';

    let mut paths = Vec::new();
    let mut path = Vec::new();
    // For each open list, the path that precedes it.
    let mut lists: Vec<Vec<&str>> = Vec::new();
    for piece in lines.flat_map(|line| line.split_inclusive(|character| !is_in_name(character))) {
        let name = piece.trim_end_matches(|character| !is_in_name(character));
        if !name.is_empty() && (!path.is_empty() || ["crate", "super"].contains(&name)) {
            path.push(name);
        }

        match &piece[name.len()..] {
            ":" => {}
            "{" if !path.is_empty() => lists.push(path.clone()),
            separator => {
                paths.push(path);
                if separator == "}" {
                    lists.pop();
                }
                path = lists.last().cloned().unwrap_or_default();
            }
        }
    }
    paths
}
