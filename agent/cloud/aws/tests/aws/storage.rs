//! Tests S3 uploads that are signed with the instance role's credentials.

use mtxfleet_aws::{Keys, Storage};
use mtxfleet_wire::UnixMillis;

use crate::cloud::Cloud;

#[tokio::test]
async fn uploads_use_and_renew_the_roles_credentials() {
    let cloud = Cloud::start().await;
    cloud
        .state()
        .give_credentials("AKFIRST", "2020-01-01T00:04:00Z");

    let bucket = cloud.url.join("recordings").expect("a URL");
    let keys = Keys::InstanceRole(cloud.aws().await);
    let storage = Storage::new(&bucket, "eu-central-1".to_owned(), keys, || {
        UnixMillis(1_577_836_800_000)
    });
    let storage = storage.expect("on this machine");
    let recording = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&recording, "frames").expect("written");

    for key in ["AKFIRST", "AKSECOND"] {
        storage
            .put("cam1/1.mp4", recording.path(), 6)
            .await
            .expect("taken");

        let call = cloud.state().calls.pop().expect("a call");
        assert_eq!(
            ["path", "key", "token"].map(|field| call[field].as_str()),
            ["/recordings/cam1/1.mp4", key, "t"]
        );

        cloud
            .state()
            .give_credentials("AKSECOND", "2030-01-01T00:00:00Z");
    }

    // Revoke the current credentials long before they expire.
    cloud
        .state()
        .give_credentials("AKTHIRD", "2030-01-01T00:00:00Z");
    cloud.state().always.insert(
        "AKSECOND".to_owned(),
        "<Error><Code>ExpiredToken</Code></Error>".to_owned(),
    );
    storage
        .put("cam1/1.mp4", recording.path(), 6)
        .await
        .expect("taken");

    let keys: Vec<_> = cloud
        .state()
        .calls
        .iter()
        .map(|call| call["key"].clone())
        .collect();
    assert_eq!(keys, ["AKSECOND", "AKTHIRD"]);
}
