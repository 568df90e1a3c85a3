//! Checks that the modules of each library and binary do not depend on each other in a cycle.
//!
//! A module depends on the module that defines an item which it imports or names, however many
//! re-exports lie between them. This also applies between a parent and its children. A `mod`
//! declaration is not a dependency, nor is a `pub use` of an item that the module does not use.
//! Items with `#[cfg(test)]` are ignored.
//!
//! The check reads the syntax without inferring types, so it does not see method calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use proc_macro2::{TokenStream, TokenTree};
use serde_json::Value;
use syn::{Attribute, Item, UseTree, Visibility, visit::Visit};

use crate::tools;

/// The segments of a Rust path. The path of a module starts with `crate`.
type Segments = Vec<String>;

/// For each module, the modules that it depends on and the names that it takes from them.
type Graph = BTreeMap<Segments, BTreeMap<Segments, BTreeSet<String>>>;

/// Fails if a crate of the workspace contains a cycle, and lists the names that form each cycle.
pub fn run() -> anyhow::Result<()> {
    let mut cycles = Vec::new();
    for root_file in crate_roots()? {
        let name = root_file.strip_prefix(tools::root())?.display();
        for cycle in find_cycles(&root_file)? {
            cycles.push(format!("{name}:\n    {}", cycle.join("\n    ")));
        }
    }
    if !cycles.is_empty() {
        bail!(
            "import cycles: {}\n  {}\nMove the shared items to a module that the others can depend on.",
            cycles.len(),
            cycles.join("\n  ")
        );
    }
    println!("import cycles: none");
    Ok(())
}

/// Returns the root file of every library and binary in the workspace.
fn crate_roots() -> anyhow::Result<Vec<PathBuf>> {
    let arguments = ["metadata", "--format-version=1", "--no-deps", "--offline"];
    let metadata = tools::output(tools::cargo_command().args(arguments))?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    let packages = metadata["packages"].as_array();
    Ok(packages
        .context("`cargo metadata` reported no packages")?
        .iter()
        .filter_map(|package| package["targets"].as_array())
        .flatten()
        .filter(|target| matches!(target["kind"][0].as_str(), Some("lib" | "bin")))
        .filter_map(|target| target["src_path"].as_str().map(PathBuf::from))
        .collect())
}

/// Returns the strongly connected components of one crate, each as a list of its dependencies.
fn find_cycles(root_file: &Path) -> anyhow::Result<Vec<Vec<String>>> {
    let mut tree = ModuleTree::default();
    let dir = root_file.parent().context("a crate has no directory")?;
    tree.add(vec!["crate".to_owned()], &parse(root_file)?, dir, dir)?;
    let graph = tree.dependencies();
    let reachable: BTreeMap<_, _> = graph
        .keys()
        .map(|module| (module, reachable_from(&graph, module)))
        .collect();
    // The members of a component reach the same modules, so that set identifies the component.
    let mut components = BTreeMap::<_, Vec<String>>::new();
    for (from, dependencies) in &graph {
        for (to, names) in dependencies {
            if reachable.get(to).is_some_and(|set| set.contains(from)) {
                let names = Vec::from_iter(names.iter().cloned()).join(", ");
                let line = format!("{} -> {}: {names}", from.join("::"), to.join("::"));
                components.entry(&reachable[from]).or_default().push(line);
            }
        }
    }
    Ok(components.into_values().collect())
}

fn reachable_from<'a>(graph: &'a Graph, start: &'a Segments) -> BTreeSet<&'a Segments> {
    let mut reached = BTreeSet::new();
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        if reached.insert(module) {
            pending.extend(graph.get(module).into_iter().flat_map(BTreeMap::keys));
        }
    }
    reached
}

fn parse(file: &Path) -> anyhow::Result<Vec<Item>> {
    let context = || format!("cannot parse {}", file.display());
    let text = fs::read_to_string(file).with_context(context)?;
    Ok(syn::parse_file(&text).with_context(context)?.items)
}

#[derive(Default)]
struct ModuleTree {
    modules: BTreeMap<Segments, Module>,
}

impl ModuleTree {
    /// Adds a module and its descendants. The files of its children are in `dir`, except that a
    /// `#[path]` attribute is relative to `file_dir`.
    fn add(
        &mut self,
        path: Segments,
        items: &[Item],
        dir: &Path,
        file_dir: &Path,
    ) -> anyhow::Result<()> {
        let mut module = Module::default();
        for item in items {
            let (attributes, name) = attributes_and_name(item);
            if attributes.iter().any(is_cfg_test) {
                continue;
            }
            let Item::Mod(child) = item else {
                module.definitions.extend(name.map(ToString::to_string));
                module.visit_item(item);
                continue;
            };
            let name = child.ident.to_string();
            let child_dir = dir.join(&name);
            let child_path = [path.as_slice(), &[name]].concat();
            if let Some((_, items)) = &child.content {
                self.add(child_path, items, &child_dir, &child_dir)?;
                continue;
            }
            let file = match attributes.iter().find_map(path_attribute) {
                Some(relative) => file_dir.join(relative),
                None if child_dir.join("mod.rs").exists() => child_dir.join("mod.rs"),
                None => child_dir.with_extension("rs"),
            };
            let file_dir = file.parent().unwrap_or(dir);
            self.add(child_path, &parse(&file)?, &child_dir, file_dir)?;
        }
        self.modules.insert(path, module);
        Ok(())
    }

    fn dependencies(&self) -> Graph {
        let mut graph = Graph::new();
        for (from, module) in &self.modules {
            let dependencies = graph.entry(from.clone()).or_default();
            for reference in &module.references {
                if let Some((to, name)) = self.resolve(from, reference, &mut BTreeSet::new())
                    && to != *from
                {
                    dependencies.entry(to).or_default().insert(name);
                }
            }
        }
        graph
    }

    /// Follows `path`, as written in the module `scope`, to the module that defines the item.
    /// Returns that module and the item's name, or `None` if `path` names no item of this crate.
    fn resolve(
        &self,
        scope: &[String],
        path: &[String],
        visited: &mut BTreeSet<Segments>,
    ) -> Option<(Segments, String)> {
        let (first, rest) = path.split_first()?;
        let module = self.modules.get(scope)?;
        let child = [scope, &path[..1]].concat();
        match first.as_str() {
            "crate" => self.resolve(&scope[..1], rest, visited),
            "self" => self.resolve(scope, rest, visited),
            "super" => self.resolve(&scope[..scope.len() - 1], rest, visited),
            _ if !rest.is_empty() && self.modules.contains_key(&child) => {
                self.resolve(&child, rest, visited)
            }
            // An import such as `use anyhow::anyhow` leads back to itself.
            _ if !visited.insert(child) => None,
            _ if module.definitions.contains(first) => Some((scope.to_vec(), first.clone())),
            _ => match module.imports.get(first) {
                Some(import) => self.resolve(scope, &[import, rest].concat(), visited),
                None if module.macro_arguments.contains(first) => {
                    Some((scope.to_vec(), first.clone()))
                }
                None => module
                    .globs
                    .iter()
                    .find_map(|glob| self.resolve(scope, &[glob, path].concat(), visited)),
            },
        }
    }
}

/// The names that one module defines, imports and uses. Imports in a function count as imports of
/// the module.
#[derive(Default)]
struct Module {
    definitions: BTreeSet<String>,
    /// The names passed to macros in item position, which may define them.
    macro_arguments: BTreeSet<String>,
    imports: BTreeMap<String, Segments>,
    globs: Vec<Segments>,
    references: BTreeSet<Segments>,
}

impl Module {
    fn add_import(&mut self, mut path: Segments, tree: &UseTree, is_reexport: bool) {
        let (name, alias) = match tree {
            UseTree::Name(leaf) => (&leaf.ident, None),
            UseTree::Rename(leaf) => (&leaf.ident, Some(leaf.rename.to_string())),
            UseTree::Glob(_) => return self.globs.push(path),
            UseTree::Path(branch) => {
                path.push(branch.ident.to_string());
                return self.add_import(path, &branch.tree, is_reexport);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.add_import(path.clone(), tree, is_reexport);
                }
                return;
            }
        };
        if name != "self" {
            path.push(name.to_string());
        }
        if !is_reexport {
            self.references.insert(path.clone());
        }
        if let Some(name) = alias.or_else(|| path.last().cloned()) {
            self.imports.insert(name, path);
        }
    }
}

impl Visit<'_> for Module {
    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        let is_reexport = !matches!(item.vis, Visibility::Inherited);
        self.add_import(Vec::new(), &item.tree, is_reexport);
    }

    fn visit_impl_item_fn(&mut self, method: &syn::ImplItemFn) {
        if !method.attrs.iter().any(is_cfg_test) {
            syn::visit::visit_impl_item_fn(self, method);
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        let segments = path.segments.iter().map(|part| part.ident.to_string());
        self.references.insert(segments.collect());
        syn::visit::visit_path(self, path);
    }

    fn visit_item_macro(&mut self, item: &syn::ItemMacro) {
        let paths = paths_in(item.mac.tokens.clone());
        let names = paths.into_iter().filter(|path| path.len() == 1);
        self.macro_arguments.extend(names.flatten());
        syn::visit::visit_item_macro(self, item);
    }

    fn visit_token_stream(&mut self, tokens: &TokenStream) {
        self.references.extend(paths_in(tokens.clone()));
    }
}

/// Returns the sequences of the form `a::b::c` in the arguments of a macro or an attribute.
fn paths_in(tokens: TokenStream) -> Vec<Segments> {
    let mut paths = Vec::<Segments>::new();
    let mut punctuation = String::new();
    for token in tokens {
        match token {
            TokenTree::Punct(mark) => {
                punctuation.push(mark.as_char());
                continue;
            }
            TokenTree::Ident(name) => match (punctuation.as_str(), paths.last_mut()) {
                (".", _) => {}
                ("::", Some(path)) => path.push(name.to_string()),
                _ => paths.push(vec![name.to_string()]),
            },
            TokenTree::Group(group) => paths.extend(paths_in(group.stream())),
            TokenTree::Literal(_) => {}
        }
        punctuation.clear();
    }
    paths
}

fn attributes_and_name(item: &Item) -> (&[Attribute], Option<&syn::Ident>) {
    match item {
        Item::Const(item) => (&item.attrs, Some(&item.ident)),
        Item::Enum(item) => (&item.attrs, Some(&item.ident)),
        Item::Fn(item) => (&item.attrs, Some(&item.sig.ident)),
        Item::Impl(item) => (&item.attrs, None),
        Item::Macro(item) => (&item.attrs, item.ident.as_ref()),
        Item::Mod(item) => (&item.attrs, None),
        Item::Static(item) => (&item.attrs, Some(&item.ident)),
        Item::Struct(item) => (&item.attrs, Some(&item.ident)),
        Item::Trait(item) => (&item.attrs, Some(&item.ident)),
        Item::Type(item) => (&item.attrs, Some(&item.ident)),
        Item::Use(item) => (&item.attrs, None),
        _ => (&[], None),
    }
}

fn is_cfg_test(attribute: &Attribute) -> bool {
    let argument = attribute.parse_args::<syn::Ident>();
    attribute.path().is_ident("cfg") && argument.is_ok_and(|name| name == "test")
}

fn path_attribute(attribute: &Attribute) -> Option<String> {
    let pair = attribute.meta.require_name_value().ok()?;
    match &pair.value {
        syn::Expr::Lit(syn::ExprLit {
            lit: syn::Lit::Str(text),
            ..
        }) if pair.path.is_ident("path") => Some(text.value()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In each case, the module `a` uses `b::B`, so any dependency of `b` on `a` forms a cycle.
    #[test]
    fn cycle_is_reported_only_for_a_real_dependency() {
        let cases = [
            ("", false),
            ("use crate::a::A;", true),
            (
                "use super::{a::{self as other}}; fn f(_: other::A) {}",
                true,
            ),
            ("use crate::A;", true),
            ("use crate::a::*; fn f(_: A) {}", true),
            ("fn f() { assert!(crate::a::A::is_valid()); }", true),
            ("use crate::Generated;", true),
            ("use crate::root_function;", true),
            ("pub use crate::a::A; fn f(_: A) {}", true),
            ("pub use crate::a::A;", false),
            ("use crate::a::Unrelated;", false),
            ("use anyhow::anyhow;", false),
            ("#[cfg(test)] mod tests { use crate::a::A; }", false),
        ];
        let root = "mod a; mod b; mod c { pub struct Unrelated; }
                    pub use a::*; fn root_function(_: A) {}";
        let a = "pub use crate::c::Unrelated; pub struct A(crate::b::B); define!(Generated);";
        for (b, has_cycle) in cases {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let b = format!("pub struct B; {b}");
            for (name, text) in [("lib.rs", root), ("a.rs", a), ("b.rs", &b)] {
                fs::write(dir.path().join(name), text).expect("the file is written");
            }
            let cycles = find_cycles(&dir.path().join("lib.rs")).expect("the crate is valid");
            assert_eq!(cycles.len(), usize::from(has_cycle), "{b}: {cycles:?}");
        }
    }
}
