//! The examples for batches and open objects in the manual of release d580d240, frozen.
#![allow(dead_code, unused_variables, reason = "only compiled")]

use tenfour_client::native::{Client, GetItem, OpenOptions, Range};

async fn batches(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    let items = [GetItem::new("a.jpg"), GetItem::new("b.tar").with_range(Range::From(0, Some(512)))];
    let (buffer, result) = client.get_many("photos", &items, client.buffer(1 << 20).await?).await;
    let (batch, buffer) = (result?, buffer.ok_or("the buffer was lost")?);
    for item in batch.items {
        let data: &[u8] = &buffer[item?.span()];
    }
    Ok(())
}

async fn open_objects(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    let options = OpenOptions { one_sided: true, ..OpenOptions::default() };
    let model = client.open("models", "llama.safetensors", &options).await?;
    let mut header = [0; 4096];
    let length = model.read_at(0, &mut header).await?;  // like pread; read_into and read_to_device take buffers and GPU memory
    let tensor = model.view(4096..1 << 20).await?;      // not copied if the object is mapped
    model.close().await;                                // or drop it
    Ok(())
}
