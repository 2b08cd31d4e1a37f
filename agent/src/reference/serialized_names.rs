//! Finds the names under which serde writes and reads each type, by parsing the source code.
//! Reading the source covers private types and optional fields, which sample values would miss.

use std::collections::BTreeSet;
use std::path::Path;

use syn::punctuated::Punctuated;
use syn::visit::Visit;
use syn::{Attribute, Expr, ExprLit, Fields, Lit, Meta, Token};

/// Returns one set of names for each serde type under `directory`. Test code is left out.
pub(super) fn in_directory(directory: &Path) -> Vec<BTreeSet<String>> {
    let mut types = Vec::new();
    for entry in std::fs::read_dir(directory).expect("the source directory is readable") {
        let path = entry.expect("the source directory is readable").path();
        if path
            .file_name()
            .is_some_and(|name| name.to_string_lossy().contains("tests"))
        {
            continue;
        }

        if path.is_dir() {
            types.extend(in_directory(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            types.extend(in_source(
                &std::fs::read_to_string(&path).expect("the source file is readable"),
            ));
        }
    }

    types
}

fn in_source(source: &str) -> Vec<BTreeSet<String>> {
    let mut collector = Collector::default();
    if source.contains("erialize") {
        collector.visit_file(&syn::parse_file(source).expect("the source file is valid Rust"));
    }
    collector.types.retain(|names| !names.is_empty());
    collector.types
}

#[derive(Default)]
struct Collector {
    types: Vec<BTreeSet<String>>,
}

impl Visit<'_> for Collector {
    fn visit_item_mod(&mut self, module: &syn::ItemMod) {
        if module.ident != "tests" {
            syn::visit::visit_item_mod(self, module);
        }
    }

    fn visit_item_struct(&mut self, item: &syn::ItemStruct) {
        if derives_serde(&item.attrs) {
            self.types.push(
                field_names(&item.fields, value(&item.attrs, "rename_all").as_deref()).collect(),
            );
        }
    }

    fn visit_item_enum(&mut self, item: &syn::ItemEnum) {
        if !derives_serde(&item.attrs) {
            return;
        }
        let mut names: BTreeSet<String> = value(&item.attrs, "tag")
            .map(|tag| format!("tag={tag}"))
            .into_iter()
            .collect();
        for variant in &item.variants {
            let name = value(&variant.attrs, "rename").unwrap_or_else(|| {
                with_case(
                    &variant.ident.to_string(),
                    value(&item.attrs, "rename_all").as_deref(),
                )
            });
            names.extend(field_names(&variant.fields, None).map(|field| format!("{name}.{field}")));
            names.insert(name);
        }

        self.types.push(names);
    }
}

fn field_names(fields: &Fields, case: Option<&str>) -> impl Iterator<Item = String> {
    let is_nameless =
        |option: Meta| option.path().is_ident("skip") || option.path().is_ident("flatten");
    fields
        .iter()
        .filter(move |field| !arguments(&field.attrs, "serde").any(is_nameless))
        .filter_map(move |field| {
            let identifier = field.ident.as_ref()?.to_string();
            Some(
                value(&field.attrs, "rename")
                    .unwrap_or_else(|| with_case(identifier.trim_start_matches("r#"), case)),
            )
        })
}

/// Applies serde's `rename_all`.
fn with_case(identifier: &str, case: Option<&str>) -> String {
    let capitalized = |word: &str| word[..1].to_uppercase() + &word[1..];
    let pascal = || identifier.split('_').map(capitalized).collect::<String>();
    match case {
        None => identifier.to_owned(),
        Some("lowercase") => identifier.to_lowercase(),
        Some("PascalCase") => pascal(),
        Some("camelCase") => pascal()[..1].to_lowercase() + &pascal()[1..],
        Some("snake_case") => {
            let separated = |(index, letter): (usize, char)| {
                (index > 0 && letter.is_uppercase())
                    .then_some('_')
                    .into_iter()
                    .chain(letter.to_lowercase())
            };
            identifier.char_indices().flat_map(separated).collect()
        }
        Some(other) => panic!("add rename_all = {other:?} to this function"),
    }
}

fn derives_serde(attributes: &[Attribute]) -> bool {
    let is_serde =
        |name: &syn::PathSegment| name.ident == "Serialize" || name.ident == "Deserialize";
    arguments(attributes, "derive")
        .any(|derived| derived.path().segments.last().is_some_and(is_serde))
}

/// The arguments of every `#[name(...)]` among the attributes.
fn arguments(attributes: &[Attribute], name: &str) -> impl Iterator<Item = Meta> {
    attributes
        .iter()
        .filter(move |attribute| attribute.path().is_ident(name))
        .flat_map(|attribute| {
            attribute
                .parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated)
                .expect("a list of arguments")
        })
}

/// The value of `#[serde(key = "value")]`.
fn value(attributes: &[Attribute], key: &str) -> Option<String> {
    arguments(attributes, "serde").find_map(|option| match option {
        Meta::NameValue(pair) if pair.path.is_ident(key) => match pair.value {
            Expr::Lit(ExprLit {
                lit: Lit::Str(text),
                ..
            }) => Some(text.value()),
            _ => None,
        },
        _ => None,
    })
}

#[test]
fn names_are_those_that_serde_uses() {
    let source = r#"
        #[derive(Serialize)]
        #[serde(tag = "type", rename_all = "snake_case")]
        enum Event { NodeDrained { node: String }, #[serde(rename = "old")] New }
        #[derive(serde::Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Page { item_count: u8, #[serde(rename = "old")] new: u8, #[serde(skip)] cache: u8 }
        struct Internal { field: u8 }
    "#;
    let types: Vec<String> = in_source(source)
        .into_iter()
        .map(|names| Vec::from_iter(names).join(" "))
        .collect();

    assert_eq!(
        types,
        [
            "node_drained node_drained.node old tag=type",
            "itemCount old"
        ]
    );
}
