//! Checks at compile time that every SDK call can run in a `tokio::spawn` task. This requires its
//! future and its arguments to be `Send`.
//!
//! The calls are never run. `every_public_call_is_covered` checks that no public call is missing
//! from this file.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::Path;
use std::time::Duration;
use tenfour_client::native::{
    AppenderOptions, Client, ClientConfig, CompleteOptions, DeviceRegion, GetOptions, Headers,
    ListOptions, OpenOptions, Precondition, PutOptions,
};

fn assert_spawnable(_: impl Future<Output = ()> + Send + 'static) {}

/// Makes every SDK call as an application would, from a task that owns its `Client`.
#[expect(dead_code, reason = "only checked at compile time")]
fn assert_every_call_is_spawnable(client: &Client, device_region: &DeviceRegion) {
    let clone_client = || client.clone();
    let handle_read_destination = device_region.clone();
    assert_spawnable(async {
        let client = Client::connect(ClientConfig::new("", "")).await.unwrap();
        client.buffer(1).await.unwrap();
        client.transport().await.unwrap();
        client.create_bucket("b").await.unwrap();
        client.list_buckets().await.unwrap();
        client.delete_bucket("b").await.unwrap();
        client.disconnect().await;
    });
    assert_spawnable(async {
        Client::from_environment(None).await.unwrap();
        let client = Client::discover(ClientConfig::new("", ""), None)
            .await
            .unwrap();
        client.get_each("b", Vec::new()).await;
        client.put_each("b", &[], &PutOptions::default()).await;
        client.head_many("b", &[]).await;
        client.delete_many("b", &[]).await;
        let _ = client
            .copy_object(("b", "k", None), "b", "copy", &Headers::default())
            .await;
    });
    let client = clone_client();
    assert_spawnable(async move {
        let body = client.buffer(1).await.unwrap().freeze();
        client
            .append_object("b", "k", 0, &body, &PutOptions::default())
            .await
            .unwrap();
        let options = AppenderOptions::default();
        let appender = client.appender("b", "k", &options).await.unwrap();
        let end = appender.append(b"record").await.unwrap();
        appender.wait_durable(end).await.unwrap();
        appender.flush().await.unwrap();
        appender.close().await.unwrap();
        client
            .read_beyond("b", "k", 0, 1, Duration::ZERO)
            .await
            .unwrap();
    });
    let client = clone_client();
    assert_spawnable(async move {
        let get_options = GetOptions::default();
        let put_options = PutOptions::default();
        let body = client.buffer(1).await.unwrap().freeze();
        client
            .put_object("b", "k", &body, &put_options)
            .await
            .unwrap();
        client
            .put_version("b", "k", &body, &put_options)
            .await
            .unwrap();
        client.head_object("b", "k", &get_options).await.unwrap();
        client
            .head_version("b", "k", "v", &get_options)
            .await
            .unwrap();
        let buffer = client.buffer(1).await.unwrap();
        let (buffer, _) = client.get_object("b", "k", buffer, &get_options).await;
        client
            .get_version("b", "k", "v", buffer.unwrap(), &get_options)
            .await
            .1
            .unwrap();
        client
            .delete_object("b", "k", &Precondition::None)
            .await
            .unwrap();
        client
            .delete_version("b", "k", Some("v"), &Precondition::None)
            .await
            .unwrap();
    });
    let client = clone_client();
    let device_region = device_region.clone();
    assert_spawnable(async move {
        let get_options = GetOptions::default();
        let put_options = PutOptions::default();
        client
            .put_from_device("b", "k", &device_region, &put_options)
            .await
            .unwrap();
        client
            .upload_part_from_device("b", "k", "u", 1, &device_region, &put_options)
            .await
            .unwrap();
        client
            .get_to_device("b", "k", &device_region, &get_options)
            .await
            .unwrap();
    });
    let client = clone_client();
    assert_spawnable(async move {
        client.put_many("b", &[]).await.unwrap();
        let buffer = client.buffer(1).await.unwrap();
        client.get_many("b", &[], buffer).await.1.unwrap();
    });
    let client = clone_client();
    assert_spawnable(async move {
        let options = OpenOptions::default();
        client.open_many("b", &["k"], &options).await;
        client.open_prefix("b", "", &options).await.unwrap();
        let handle = client.open("b", "k", &options).await.unwrap();
        handle.load().await.unwrap();
        handle.read_at(0, &mut [0]).await.unwrap();
        let buffer = client.buffer(1).await.unwrap();
        handle.read_into(0, buffer).await.1.unwrap();
        handle
            .read_to_device(0, &handle_read_destination)
            .await
            .unwrap();
        handle.view(0..1).await.unwrap();
        handle.close().await;
    });
    let client = clone_client();
    assert_spawnable(async move {
        let options = ListOptions::default();
        let mut entry_count = 0;
        client.list("b", &options).await.unwrap();
        client
            .list_each("b", &options, &mut |entries| entry_count += entries.len())
            .await
            .unwrap();
        client.list_versions("b", &options).await.unwrap();
    });
    let client = clone_client();
    assert_spawnable(async move {
        let complete_options = CompleteOptions::default();
        let body = client.buffer(1).await.unwrap().freeze();
        let upload_id = client
            .create_upload("b", "k", &Headers::default(), None)
            .await
            .unwrap();
        client
            .upload_part("b", "k", &upload_id, 1, &body, &PutOptions::default())
            .await
            .unwrap();
        client
            .complete_upload("b", "k", &upload_id, &[], &complete_options)
            .await
            .unwrap();
        client
            .complete_version("b", "k", &upload_id, &[], &complete_options)
            .await
            .unwrap();
        client.abort_upload("b", "k", &upload_id).await.unwrap();
    });
}

#[test]
fn every_public_call_is_covered() {
    let source_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/native");
    let this_file_text = include_str!("tasks.rs");
    let mut public_async_fn_count = 0;
    let mut pending_paths = vec![source_dir];
    while let Some(path) = pending_paths.pop() {
        if path.is_dir() {
            let entries = std::fs::read_dir(&path).unwrap();
            pending_paths.extend(entries.map(|entry| entry.unwrap().path()));
            continue;
        }
        let source_text = std::fs::read_to_string(&path).unwrap();
        for text_after_fn_keyword in source_text.split("\n    pub async fn ").skip(1) {
            let fn_name = text_after_fn_keyword.split('(').next().unwrap();
            assert!(
                this_file_text.contains(&format!(".{fn_name}("))
                    || this_file_text.contains(&format!("Client::{fn_name}(")),
                "{fn_name} in {} is not called in client/tests/tasks.rs; add a call to it",
                path.display()
            );
            public_async_fn_count += 1;
        }
    }
    assert!(
        public_async_fn_count > 15,
        "found only {public_async_fn_count} public async functions in src/native; the search is probably broken"
    );
}
