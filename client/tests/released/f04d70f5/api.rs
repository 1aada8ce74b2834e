//! The calls that release f04d70f5 added for appends, discovery and batches, frozen. Structs are destructured and enums are matched without a
//! wildcard, so a new public field or variant breaks this file, as it would break a user's program.
#![allow(dead_code, unused_variables, reason = "only compiled")]

use std::path::Path;
use std::time::Duration;
use tenfour_client::native::{
    Appended, Appender, AppenderOptions, Buffer, Client, ClientConfig, Destination, Error, Frozen, GetItem, Got, PutOptions, Source, Stored,
};

async fn appends(client: Client, record: Frozen) -> Result<(), Error> {
    let Appended { size, etag, checksums, served, .. } = client.append_object("logs", "orders", 0, &record, &PutOptions::default()).await?;
    let AppenderOptions { offset, headers, queue_bytes } = AppenderOptions::default();
    let log: Appender = client.appender("logs", "orders", &AppenderOptions { offset: Some(size), headers, queue_bytes }).await?;
    let end: u64 = log.append(b"second\n").await?;
    let offsets: [u64; 5] = [log.wait_durable(end).await?, log.flush().await?, log.end_offset(), log.durable_offset(), log.close().await?];
    let chunk: Vec<u8> = client.read_beyond("logs", "orders", size, 1 << 20, Duration::from_secs(5)).await?;
    Ok(())
}

async fn discovery(config: ClientConfig) -> Result<[Client; 2], Error> {
    Ok([Client::from_environment(Some("training")).await?, Client::discover(config, Some(Path::new("ca.pem"))).await?])
}

async fn batches(client: Client, body: Frozen, buffer: Buffer) {
    let items = [("a".to_owned(), Source::Host(body))];
    let stored: Vec<Result<Stored, Error>> = client.with_fast_etags().put_each("training", &items, &PutOptions::default()).await;
    let read: Vec<Result<(Destination, Got), Error>> = client.get_each("training", [(GetItem::new("a"), Destination::Host(buffer))]).await;
    let deleted: Vec<Result<(), Error>> = client.delete_many("training", &["a".to_owned()]).await;
}

fn memory_kinds(source: &Source, destination: &Destination) {
    let (Source::Host(_) | Source::Device(_)) = source;
    let (Destination::Host(_) | Destination::Device(_)) = destination;
}
