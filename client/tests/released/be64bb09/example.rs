//! The example in the SDK documentation of release be64bb09, frozen.
#![allow(dead_code, reason = "only compiled")]

async fn example() -> Result<(), Box<dyn std::error::Error>> {
    use tenfour_client::native::{Client, ClientConfig, GetOptions, PutOptions};

    let mut config = ClientConfig::new("access-key", "secret-key");
    config.endpoints = vec!["tcp:127.0.0.1:9100".parse()?];
    config.fallback_http = Some("http://127.0.0.1:9000".to_owned());
    let client = Client::connect(config).await?;

    let mut buffer = client.buffer(4096).await?;
    buffer.fill(7);
    client.put_object("photos", "seven", &buffer.freeze(), &PutOptions::default()).await?;

    let into = client.buffer(4096).await?;
    let (buffer, got) = client.get_object("photos", "seven", into, &GetOptions::default()).await;
    assert_eq!(got?.bytes, 4096);
    drop(buffer);
    Ok(())
}
