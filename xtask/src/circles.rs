//! Checks that there are no import cycles between sibling modules.
//!
//! An import in a submodule, at any depth, counts as an import by each of its ancestors. Imports
//! between a module and its own children are ignored, as are imports in unit tests.
//!
//! The check works on the source text. It resolves paths that start with `crate`, `self`, `super`
//! or a child module's name, and follows re-exports (`pub use`).

use crate::source::{read_workspace_files, split_code_and_comments};
use std::collections::{BTreeMap, BTreeSet};

/// Crates that are not checked. `chaos/sim/kernel` simulates an OS kernel, and its modules depend
/// on each other as in a real one.
const EXCLUDED_CRATES: &[&str] = &["chaos/sim/kernel"];

/// A module's path within its crate; empty for the crate root.
type ModulePath = Vec<String>;

/// The modules of one crate, with the paths that each module imports and re-exports.
#[derive(Default)]
struct CrateImports {
    imports_by_module: BTreeMap<ModulePath, BTreeSet<Vec<String>>>,
    reexports_by_module: BTreeMap<ModulePath, BTreeMap<String, Vec<String>>>,
}

impl CrateImports {
    fn add_file(&mut self, file_path: &str, source: &str) {
        let mut module_path: ModulePath = file_path
            .trim_end_matches(".rs")
            .split('/')
            .map(str::to_owned)
            .collect();
        if module_path
            .last()
            .is_some_and(|file_stem| ["mod", "lib", "main"].contains(&file_stem.as_str()))
        {
            module_path.pop();
        }
        let (code, _) = split_code_and_comments(source);
        let code = without_unit_tests(&code);
        let imported_paths = self
            .imports_by_module
            .entry(module_path.clone())
            .or_default();
        let reexports = self.reexports_by_module.entry(module_path).or_default();
        let mut code_without_uses = String::new();
        for statement in code.split_inclusive(';') {
            let Some(use_offset) = find_use_keyword(statement) else {
                code_without_uses.push_str(statement);
                continue;
            };
            code_without_uses.push_str(&statement[..use_offset]);
            let is_public = statement[..use_offset].trim_end().ends_with("pub")
                || statement[..use_offset].trim_end().ends_with(')');
            let use_tree: String = statement[use_offset + 4..]
                .trim_end_matches(';')
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ");
            for (path, bound_name) in flatten_use_tree(&use_tree) {
                if is_public {
                    reexports.insert(bound_name, path.clone());
                }
                imported_paths.insert(path);
            }
        }
        imported_paths.extend(find_inline_paths(&code_without_uses));
    }

    fn is_module(&self, path: &[String]) -> bool {
        self.imports_by_module.contains_key(path)
    }

    /// Returns the module that defines the item at `path`, where `path` is written in
    /// `importing_module`. Returns `None` if the path leads outside the crate.
    fn resolve_defining_module(
        &self,
        importing_module: &[String],
        path: &[String],
        reexport_depth: usize,
    ) -> Option<ModulePath> {
        let super_count = path.iter().take_while(|part| *part == "super").count();
        let (mut current_module, mut remaining_path) = match path.first()?.as_str() {
            "crate" => (Vec::new(), &path[1..]),
            "self" => (importing_module.to_vec(), &path[1..]),
            "super" => (
                importing_module[..importing_module.len().checked_sub(super_count)?].to_vec(),
                &path[super_count..],
            ),
            child_name => {
                let child_module = [importing_module, &[child_name.to_owned()]].concat();
                self.is_module(&child_module)
                    .then(|| (importing_module.to_vec(), path))?
            }
        };
        while let Some((segment, tail)) = remaining_path.split_first() {
            current_module.push(segment.clone());
            if !self.is_module(&current_module) {
                current_module.pop();
                break;
            }
            remaining_path = tail;
        }
        let reexported_path = remaining_path
            .first()
            .and_then(|name| self.reexports_by_module.get(&current_module)?.get(name));
        reexported_path
            .filter(|_| reexport_depth < 8)
            .and_then(|path| {
                self.resolve_defining_module(&current_module, path, reexport_depth + 1)
            })
            .or(Some(current_module))
    }

    /// Returns a description of each import that is part of a cycle between sibling modules.
    fn find_cyclic_imports(&self) -> Vec<String> {
        // Build one import graph for each parent module. The nodes are the parent's children, and
        // an edge means that one child imports another. Each edge stores one example import for the
        // report.
        let mut graphs_by_parent: BTreeMap<ModulePath, BTreeMap<String, BTreeMap<String, String>>> =
            BTreeMap::new();
        for (importing_module, imported_paths) in &self.imports_by_module {
            for resolved_module in imported_paths
                .iter()
                .filter_map(|path| self.resolve_defining_module(importing_module, path, 0))
            {
                let common_prefix_len = importing_module
                    .iter()
                    .zip(&resolved_module)
                    .take_while(|(a, b)| a == b)
                    .count();
                if let (Some(importing_sibling), Some(imported_sibling)) = (
                    importing_module.get(common_prefix_len),
                    resolved_module.get(common_prefix_len),
                ) {
                    let graph = graphs_by_parent
                        .entry(importing_module[..common_prefix_len].to_vec())
                        .or_default();
                    let description = format!(
                        "{} uses {}",
                        importing_module.join("::"),
                        resolved_module.join("::")
                    );
                    graph
                        .entry(importing_sibling.clone())
                        .or_default()
                        .entry(imported_sibling.clone())
                        .or_insert(description);
                }
            }
        }
        let mut cyclic_imports = Vec::new();
        for graph in graphs_by_parent.values() {
            for (importing_sibling, imports) in graph {
                let edges_in_cycles = imports.iter().filter(|(imported_sibling, _)| {
                    is_reachable(graph, imported_sibling, importing_sibling)
                });
                cyclic_imports.extend(edges_in_cycles.map(|(_, description)| description.clone()));
            }
        }
        cyclic_imports
    }
}

/// Whether `start_module` imports `end_module`, directly or transitively.
fn is_reachable(
    graph: &BTreeMap<String, BTreeMap<String, String>>,
    start_module: &str,
    end_module: &str,
) -> bool {
    let mut visited_modules = BTreeSet::new();
    let mut pending_modules = vec![start_module];
    while let Some(module) = pending_modules.pop() {
        if module == end_module {
            return true;
        }
        if visited_modules.insert(module) {
            pending_modules.extend(
                graph
                    .get(module)
                    .into_iter()
                    .flat_map(|imports| imports.keys().map(String::as_str)),
            );
        }
    }
    false
}

fn without_unit_tests(code: &str) -> &str {
    let test_module_start = code
        .match_indices("#[cfg(test)]")
        .find(|(offset, attribute)| {
            let following_code = code[offset + attribute.len()..].trim_start();
            following_code.starts_with("mod ")
                && following_code
                    .split(['{', ';'])
                    .next()
                    .is_some_and(|declaration| following_code[declaration.len()..].starts_with('{'))
        });
    test_module_start.map_or(code, |(offset, _)| &code[..offset])
}

/// Returns the position of the `use` keyword in a statement.
fn find_use_keyword(statement: &str) -> Option<usize> {
    statement
        .match_indices("use ")
        .map(|(offset, _)| offset)
        .find(|&offset| {
            let previous_char = statement[..offset].chars().next_back();
            previous_char.is_none_or(char::is_whitespace) && !statement[offset..].contains("+ use<")
        })
}

/// Flattens a `use` tree into paths, each with the name that it binds.
fn flatten_use_tree(tree: &str) -> Vec<(Vec<String>, String)> {
    let tree = tree.trim();
    let Some((prefix, braced_items)) = tree.split_once('{') else {
        let (path, name) = tree
            .split_once(" as ")
            .unwrap_or((tree, tree.rsplit("::").next().unwrap_or(tree)));
        let path: Vec<String> = path
            .split("::")
            .map(|part| part.trim().to_owned())
            .collect();
        return vec![(path, name.trim().to_owned())];
    };
    let braced_items = braced_items
        .rsplit_once('}')
        .map_or(braced_items, |(braced_items, _)| braced_items);
    let mut depth = 0;
    let mut subtrees = vec![String::new()];
    for ch in braced_items.chars() {
        match ch {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                subtrees.push(String::new());
                continue;
            }
            _ => {}
        }
        if let Some(subtree) = subtrees.last_mut() {
            subtree.push(ch);
        }
    }
    let non_empty_subtrees = subtrees.iter().filter(|subtree| !subtree.trim().is_empty());
    non_empty_subtrees
        .flat_map(|subtree| flatten_use_tree(&format!("{}{}", prefix.trim(), subtree.trim())))
        .collect()
}

/// Returns the paths in `code` that start with `crate`, `self` or `super`. The caller has already
/// removed the `use` statements.
fn find_inline_paths(code: &str) -> Vec<Vec<String>> {
    let words = code.split(|ch: char| !ch.is_alphanumeric() && ch != '_' && ch != ':');
    let paths = words.filter(|word| {
        ["crate::", "self::", "super::"]
            .iter()
            .any(|prefix| word.starts_with(prefix))
    });
    paths
        .map(|path| path.split("::").map(str::to_owned).collect())
        .collect()
}

/// Returns the workspace's crates, keyed by directory.
fn load_crates() -> BTreeMap<String, CrateImports> {
    let mut crates: BTreeMap<String, CrateImports> = BTreeMap::new();
    for (path, source) in read_workspace_files("rs") {
        let Some((crate_dir, path_in_src)) = path.split_once("/src/") else {
            continue;
        };
        let is_test = path_in_src
            .split(['/', '.'])
            .any(|part| part == "tests" || part == "fuzz" || part.ends_with("_tests"));
        if !is_test && !EXCLUDED_CRATES.contains(&crate_dir) {
            crates
                .entry(crate_dir.to_owned())
                .or_default()
                .add_file(path_in_src, &source);
        }
    }
    crates
}

#[test]
fn no_import_cycles() {
    let crates = load_crates();
    assert!(
        crates.contains_key("gateway"),
        "the gateway crate's sources were not found"
    );
    let cyclic_imports = crates.iter().flat_map(|(crate_dir, crate_imports)| {
        crate_imports
            .find_cyclic_imports()
            .into_iter()
            .map(move |description| format!("{crate_dir}/src: {description}"))
    });
    let cyclic_imports: Vec<String> = cyclic_imports.collect();
    assert!(
        cyclic_imports.is_empty(),
        "\n  {}",
        cyclic_imports.join("\n  ")
    );
}

#[test]
fn cycles_are_detected_in_every_import_form() {
    let count_cyclic_imports = |files: &[(&str, &str)]| {
        let mut crate_imports = CrateImports::default();
        files
            .iter()
            .for_each(|(file, text)| crate_imports.add_file(file, text));
        crate_imports.find_cyclic_imports().len()
    };
    assert_eq!(
        count_cyclic_imports(&[("a.rs", "use crate::b::B;"), ("b.rs", "fn f() {}")]),
        0
    );
    assert_eq!(
        count_cyclic_imports(&[
            ("a.rs", "use crate::b::B;"),
            ("b.rs", "fn f() { super::a::g() }")
        ]),
        2
    );
    assert_eq!(
        count_cyclic_imports(&[
            ("a.rs", "use crate::{c, b::{self, B}};"),
            ("b.rs", "use crate::a::A as It;")
        ]),
        2
    );
    let reexport_cycle = [
        ("lib.rs", "pub use b::B;"),
        ("a.rs", "use crate::B;"),
        ("b.rs", "use crate::a::A;"),
    ];
    assert_eq!(
        count_cyclic_imports(&reexport_cycle),
        2,
        "a cycle through the parent's re-export should be detected"
    );
    let descendant_cycle = [
        ("a/mod.rs", "mod c;"),
        ("a/c.rs", "use crate::b::B;"),
        ("b.rs", "use crate::a::c::C;"),
    ];
    assert_eq!(
        count_cyclic_imports(&descendant_cycle),
        2,
        "a cycle through a descendant module should be detected"
    );
    assert_eq!(
        count_cyclic_imports(&[("a/mod.rs", "use c::C;"), ("a/c.rs", "use super::A;")]),
        0,
        "imports between a parent and its child should be ignored"
    );
    let test_module = "#[cfg(test)]\nmod tests {\n use crate::a::A;\n}";
    assert_eq!(
        count_cyclic_imports(&[("a.rs", "use crate::b::B;"), ("b.rs", test_module)]),
        0
    );
    let three_module_cycle = [
        ("a.rs", "use crate::b::B;"),
        ("b.rs", "use crate::c::C;"),
        ("c.rs", "use crate::a::A;"),
    ];
    assert_eq!(count_cyclic_imports(&three_module_cycle), 3);
}
