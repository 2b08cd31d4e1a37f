//! Tests the `kubernetes` driver and the Secret client against the mock API server.

use axum::http::StatusCode;
use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse, Group, InstanceState};
use mtxfleet_wire::{InstanceId, Role};

use super::mock::MockApiServer;
use super::{Deployments, StoredSecret};
use crate::driver::Driver as _;

const DONE: Result<CloudResponse, CloudError> = Ok(CloudResponse::Done);

async fn call(server: &MockApiServer, call: CloudCall) -> Result<CloudResponse, CloudError> {
    mtxfleet_sys::tls::install_crypto();
    Deployments::new(&server.settings)
        .expect("valid settings")
        .call(Role::Distribution, &call)
        .await
}

async fn group(server: &MockApiServer) -> Group {
    match call(server, CloudCall::Describe).await {
        Ok(CloudResponse::Group(group)) => group,
        other => panic!("expected a listing: {other:?}"),
    }
}

fn shrink(pod: &str) -> CloudCall {
    CloudCall::End {
        instance: InstanceId::new(pod).expect("valid"),
        decrement: true,
    }
}

#[tokio::test]
async fn listing_has_every_page_and_the_state_of_each_pod() {
    let server = MockApiServer::start(5).await;
    {
        let mut cluster = server.cluster();
        cluster.is_controller_paused = true;
        cluster.pods[1].phase = "Pending";
        cluster.pods[2].phase = "Failed";
        cluster.pods[3].terminating = true;
    }

    let group = group(&server).await;
    let states: Vec<_> = group
        .instances
        .iter()
        .map(|instance| instance.state)
        .collect();
    use InstanceState::{InService, Launching, Terminating};
    assert_eq!(
        states,
        [InService, Launching, Terminating, Terminating, InService]
    );
    assert!(
        group
            .instances
            .iter()
            .all(|instance| instance.age.is_some_and(|age| !age.is_zero()))
    );
}

#[tokio::test]
async fn failed_page_fails_the_whole_listing() {
    let server = MockApiServer::start(3).await;
    server.fail_next("continue=2", StatusCode::GONE, false);
    assert!(matches!(
        call(&server, CloudCall::Describe).await,
        Err(CloudError::Incomplete(_))
    ));
}

#[tokio::test]
async fn delayed_lower_replica_count_removes_no_pod() {
    let server = MockApiServer::start(3).await;
    assert_eq!(
        call(&server, CloudCall::SetDesired { desired: 2 }).await,
        DONE
    );
    assert_eq!(server.present().len(), 3);
}

#[tokio::test]
async fn growing_does_not_overwrite_a_concurrent_higher_count() {
    let server = MockApiServer::start(2).await;
    server.cluster().concurrent_scale = Some(5);
    assert_eq!(
        call(&server, CloudCall::SetDesired { desired: 3 }).await,
        DONE
    );
    assert_eq!(server.cluster().replicas, 5);
}

#[tokio::test]
async fn shrinking_after_a_conflict_lowers_the_new_count() {
    let server = MockApiServer::start(4).await;
    server.cluster().concurrent_scale = Some(3);
    server.cluster().is_controller_paused = true;
    assert_eq!(call(&server, shrink("dist-1")).await, DONE);
    assert_eq!(server.cluster().replicas, 2);
}

#[tokio::test]
async fn retry_after_a_lost_response_lowers_the_count_once() {
    let server = MockApiServer::start(3).await;
    server.cluster().is_controller_paused = true;
    server.fail_next("/scale", StatusCode::GATEWAY_TIMEOUT, true);
    assert!(matches!(
        call(&server, shrink("dist-1")).await,
        Err(CloudError::Failed(_))
    ));
    assert_eq!(call(&server, shrink("dist-1")).await, DONE);
    assert_eq!(server.cluster().replicas, 2);
    assert_eq!(server.present(), ["dist-2", "dist-3"]);
}

#[tokio::test]
async fn pod_is_not_deleted_before_the_controller_has_seen_the_lower_count() {
    let server = MockApiServer::start(3).await;
    server.cluster().is_controller_paused = true;
    let slow_controller = async {
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        let present = server.present();
        server.cluster().is_controller_paused = false;
        present
    };
    let (result, present_while_paused) =
        tokio::join!(call(&server, shrink("dist-1")), slow_controller);
    assert_eq!((result, present_while_paused.len()), (DONE, 3));
    assert_eq!(server.present(), ["dist-2", "dist-3"]);
}

#[tokio::test]
async fn drained_pod_is_removed_even_if_the_controller_prefers_a_pending_one() {
    let server = MockApiServer::start(3).await;
    server.cluster().pods[2].phase = "Pending";
    assert_eq!(call(&server, shrink("dist-1")).await, DONE);
    assert_eq!(server.present(), ["dist-2", "dist-4"]);
}

#[tokio::test]
async fn unready_pod_that_has_not_drained_is_not_removed() {
    let server = MockApiServer::start(3).await;
    server.cluster().pods[2].ready = false;
    assert!(matches!(
        call(&server, shrink("dist-1")).await,
        Err(CloudError::Failed(_))
    ));
    server.cluster().pods[0].ready = false;
    assert_eq!(call(&server, shrink("dist-1")).await, DONE);
    assert_eq!(server.present(), ["dist-2", "dist-3"]);
}

#[tokio::test]
async fn rollout_blocks_shrinking() {
    let server = MockApiServer::start(3).await;
    server.cluster().pods[2].template = "b";
    let reason = "a rollout of Deployment dist is in progress";
    assert_eq!(
        group(&server).await.termination_blocker.as_deref(),
        Some(reason)
    );
    assert_eq!(
        call(&server, shrink("dist-1")).await,
        Err(CloudError::Refused(reason.to_owned()))
    );
    assert_eq!(server.present().len(), 3);
}

#[tokio::test]
async fn denied_scale_request_leaves_the_pod_unmarked() {
    let server = MockApiServer::start(3).await;
    server.fail_next("/scale", StatusCode::FORBIDDEN, false);
    assert!(
        matches!(call(&server, shrink("dist-1")).await, Err(CloudError::Refused(why)) if why.contains("403"))
    );
    assert!(server.cluster().pods[0].annotations.is_empty());
}

#[tokio::test]
async fn rotated_token_is_used_for_the_next_request() {
    mtxfleet_sys::tls::install_crypto();
    let server = MockApiServer::start(1).await;
    let driver = Deployments::new(&server.settings).expect("valid settings");
    assert!(
        driver
            .call(Role::Distribution, &CloudCall::Describe)
            .await
            .is_ok()
    );

    server.rotate_token("second");
    assert!(
        driver
            .call(Role::Distribution, &CloudCall::Describe)
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn errors_name_their_cause() {
    let mut server = MockApiServer::start(1).await;
    server.fail_next("GET", StatusCode::TOO_MANY_REQUESTS, false);
    assert!(matches!(
        call(&server, CloudCall::Describe).await,
        Err(CloudError::Throttled(_))
    ));

    server.cluster().token = "revoked".to_owned();
    assert!(
        matches!(call(&server, CloudCall::Describe).await, Err(CloudError::Failed(why)) if why.contains("401"))
    );

    server.stop().await;
    let error = call(&server, CloudCall::Describe)
        .await
        .expect_err("the server is down")
        .to_string();
    assert!(
        error.contains("cannot reach the Kubernetes API server"),
        "{error}"
    );
}

#[tokio::test]
async fn secret_is_replaced_only_if_it_is_unchanged() {
    mtxfleet_sys::tls::install_crypto();
    let server = MockApiServer::start(1).await;
    let secret = StoredSecret::new(&server.settings, "state", "key").expect("valid settings");
    let empty = secret.read().await.expect("the Secret exists");
    assert_eq!(empty.bytes, None);

    secret
        .replace(&empty, b"first")
        .await
        .expect("the first write succeeds");
    assert!(
        secret
            .replace(&empty, b"second")
            .await
            .is_err_and(|error| error.is_conflict())
    );
    assert_eq!(
        secret
            .read()
            .await
            .expect("the Secret exists")
            .bytes
            .as_deref(),
        Some(&b"first"[..])
    );
}
