//! Batches that pipeline one request per item. For items of megabytes, a shared request would save
//! nothing, whereas separate ones keep direct reads and in-place transfers to and from a GPU.

use super::{
    BATCH_ITEMS_MAX, BUFFER_TOO_SMALL, GetItem, INDIVIDUAL_REQUESTS_IN_FLIGHT_MAX, OutageLatch,
    PutItem,
};
use crate::native::Client;
use crate::native::config::PutOptions;
use crate::native::device::DeviceRegion;
use crate::native::error::{Error, permanent_error};
use crate::native::results::{Got, Stored};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tenfour_rdma::{Buffer, Frozen};
use tenfour_types::native::OUTSTANDING_REQUESTS_MAX;

pub(super) const METADATA_REQUESTS_IN_FLIGHT_MAX: usize = OUTSTANDING_REQUESTS_MAX / 2;
/// Without GPUDirect, each of these PUTs holds a copy of its object in host memory.
const DEVICE_PUTS_IN_FLIGHT_MAX: usize = 8;

/// The memory that one item is read into.
#[derive(Debug)]
pub enum Destination {
    /// A pool buffer, or a range of the caller's memory.
    Host(Buffer),
    /// GPU memory.
    Device(DeviceRegion),
}

/// The memory that one item is stored from.
#[derive(Clone, Debug)]
pub enum Source {
    /// A pool buffer, or a range of the caller's memory.
    Host(Frozen),
    /// GPU memory.
    Device(DeviceRegion),
}

impl Client {
    /// Reads any number of objects, or ranges of them, each into the start of its own destination.
    /// Returns the results in order. The destination of a failed item is dropped; if it was too small,
    /// the code is [`BUFFER_TOO_SMALL`].
    ///
    /// Items are taken from the iterator as they are started, up to 16 at a time.
    pub async fn get_each(
        &self,
        bucket: &str,
        items: impl IntoIterator<Item = (GetItem, Destination)>,
    ) -> Vec<Result<(Destination, Got), Error>> {
        let read = |(item, destination)| self.get_to_destination(bucket, item, destination);
        run_concurrently(
            items.into_iter().map(read),
            INDIVIDUAL_REQUESTS_IN_FLIGHT_MAX,
        )
        .await
    }

    async fn get_to_destination(
        &self,
        bucket: &str,
        item: GetItem,
        destination: Destination,
    ) -> Result<(Destination, Got), Error> {
        let options = item.to_get_options();
        let (capacity, error) = match destination {
            Destination::Host(buffer) => {
                let capacity = buffer.len();
                match self.get_object(bucket, &item.key, buffer, &options).await {
                    (buffer, Ok(got)) => {
                        return Ok((Destination::Host(buffer.ok_or(Error::Broken)?), got));
                    }
                    (_, Err(error)) => (capacity, error),
                }
            }
            Destination::Device(region) => match self
                .get_to_device(bucket, &item.key, &region, &options)
                .await
            {
                Ok(got) => return Ok((Destination::Device(region), got)),
                Err(error) => (region.len(), error),
            },
        };
        // A single GET has no error code of its own for this case.
        if error.code() == Some("InvalidRequest") {
            let (start, end) = self.head_object(bucket, &item.key, &options).await?.range;
            let bytes = end.saturating_sub(start);
            if bytes > capacity as u64 {
                let message = format!(
                    "The item has {bytes} bytes, but its destination holds only {capacity}."
                );
                return Err(permanent_error(BUFFER_TOO_SMALL, message));
            }
        }
        Err(error)
    }

    /// Like [`Client::put_many`], for any number of objects in host or GPU memory.
    pub async fn put_each(
        &self,
        bucket: &str,
        items: &[(String, Source)],
        options: &PutOptions,
    ) -> Vec<Result<Stored, Error>> {
        let mut host_items = Vec::new();
        let mut device_items = Vec::new();
        for (key, source) in items {
            match source {
                Source::Host(body) => {
                    host_items.push(PutItem::new(key, body.clone()).with_options(options.clone()));
                }
                Source::Device(region) => device_items.push((key.clone(), region.clone())),
            }
        }
        let mut host_results = Vec::new();
        for batch in host_items.chunks(BATCH_ITEMS_MAX) {
            match self.put_many(bucket, batch).await {
                Ok(results) => host_results.extend(results),
                Err(error) => {
                    host_results.resize(host_items.len(), Err(error));
                    break;
                }
            }
        }
        let put = |(key, region): (String, DeviceRegion)| async move {
            Ok(self
                .put_from_device(bucket, &key, &region, options)
                .await?
                .0)
        };
        let device_results =
            run_concurrently(device_items.into_iter().map(put), DEVICE_PUTS_IN_FLIGHT_MAX).await;
        let mut device_results = device_results.into_iter();
        let mut host_results = host_results.into_iter();
        let results = items.iter().filter_map(|(_, source)| match source {
            Source::Host(_) => host_results.next(),
            Source::Device(_) => device_results.next(),
        });
        results.collect()
    }
}

/// Returns the results in order. A slow request does not delay the start of later ones.
pub(super) async fn run_concurrently<T, F: Future<Output = Result<T, Error>>>(
    requests: impl Iterator<Item = F>,
    in_flight_max: usize,
) -> Vec<Result<T, Error>> {
    let outage_latch = &OutageLatch::default();
    let mut requests = requests.fuse();
    let mut in_flight = FuturesUnordered::new();
    let mut results = Vec::new();
    loop {
        for request in requests.by_ref().take(in_flight_max - in_flight.len()) {
            let request = Box::pin(request);
            let index = results.len();
            results.push(Err(Error::Broken));
            in_flight.push(async move { (index, outage_latch.run_unless_tripped(request).await) });
        }
        let Some((index, result)) = in_flight.next().await else {
            return results;
        };
        results[index] = result;
    }
}
