//! Tests of the status page's static files.

use mtxfleet_wire::Phase;

use super::{LIMIT, api};

#[tokio::test]
async fn page_is_self_contained_and_has_a_strict_policy() {
    let api = api().await;
    let (status, html) = api.get("/").await;
    assert_eq!(status, 200);

    let named = html
        .split(['"', '\''])
        .filter(|word| word.starts_with("page."));
    let named: Vec<&str> = named.collect();
    assert_eq!(
        named,
        ["page.css", "page.js"],
        "the page should load only local files"
    );

    for path in named
        .into_iter()
        .map(|file| format!("/{file}"))
        .chain(["/".to_owned()])
    {
        let response = api
            .client
            .get(api.url(&path))
            .timeout(LIMIT)
            .send()
            .await
            .expect("a response");
        assert_eq!(response.status(), 200, "{path}");

        let policy = response
            .headers()
            .get("content-security-policy")
            .expect("a policy")
            .to_str()
            .expect("text");
        assert!(
            policy.contains("default-src 'none'") && !policy.contains("unsafe"),
            "{path}: {policy}"
        );

        let text = response.text().await.expect("a body");
        assert!(
            !text.contains("http://") && !text.contains("https://"),
            "{path} references an external URL"
        );
    }
}

#[tokio::test]
async fn page_uses_the_api_names_of_all_phases() {
    let (_, script) = api().await.get("/page.js").await;
    let phases: Vec<String> = Phase::ALL
        .iter()
        .map(|phase| serde_json::to_string(phase).expect("a name"))
        .collect();
    assert!(
        script.contains(&format!("[{}]", phases.join(", "))),
        "{phases:?}"
    );
}

#[tokio::test]
async fn page_never_renders_data_as_html() {
    let (_, script) = api().await.get("/page.js").await;
    for sink in [
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "document.write",
        "eval(",
    ] {
        assert!(!script.contains(sink), "{sink}");
    }
}
