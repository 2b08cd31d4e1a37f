//! Checks that the CloudFormation template grants exactly the IAM actions that this crate uses.

use std::collections::BTreeSet;
use std::path::Path;

const SERVICES: [&str; 4] = [
    "autoscaling",
    "elasticloadbalancing",
    "s3",
    "secretsmanager",
];

fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Finds every `service:Action` in `text` that is preceded by `before`.
fn actions(text: &str, before: &str) -> BTreeSet<String> {
    let of_service = |service: &str| {
        let begin = format!("{before}{service}:");
        let found = text.split(begin.as_str()).skip(1).map(|rest| {
            let end = rest
                .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .unwrap_or(rest.len());
            rest[..end].to_owned()
        });

        // Skip lifecycle transition names, which have the same form but are in upper case.
        let is_action = |name: &String| name.contains(|c: char| c.is_ascii_lowercase());
        found
            .filter(is_action)
            .map(|name| format!("{service}:{name}"))
            .collect::<Vec<_>>()
    };

    SERVICES.into_iter().flat_map(of_service).collect()
}

#[test]
fn template_allows_exactly_the_actions_in_use() {
    let dirs = ["src", "src/storage"].map(|name| Path::new(env!("CARGO_MANIFEST_DIR")).join(name));
    let files = dirs
        .iter()
        .flat_map(|dir| std::fs::read_dir(dir).expect("the sources"));
    let files = files
        .map(|file| file.expect("listed").path())
        .filter(|path| path.is_file());
    let files = files.map(|path| std::fs::read_to_string(path).expect("a source"));
    let used: BTreeSet<String> = files.flat_map(|text| actions(&text, "\"")).collect();
    assert!(used.len() > 10, "{used:?}");
    assert_eq!(
        actions(&read("../../../packaging/aws/fleet.yaml"), "- "),
        used
    );

    let page = read("../../../docs/ref/cloud.md");
    let unnamed: Vec<&String> = used
        .iter()
        .filter(|action| !page.contains(action.split_once(':').expect("two parts").1))
        .collect();
    assert_eq!(unnamed, Vec::<&String>::new(), "docs/ref/cloud.md");
}
