//! C functions for listing objects and versions, and for managing buckets.
#![allow(unsafe_code)] // Exports functions to C with `no_mangle`.

use crate::call::{Call, Work, make};
use crate::client::Client;
use crate::options::CListOptions;
use crate::raw::{CStrPtr, Handle, In, OutPtr, ViewPtr};
use crate::views::{ErrorView, ListingView, listing as shown};

#[unsafe(no_mangle)]
extern "C" fn tenfour_list_objects(
    client: Handle<Client>,
    bucket: CStrPtr,
    options: In<CListOptions>,
    listing: OutPtr<ViewPtr<ListingView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    make(client.required("client"), &call, |client| {
        let (bucket, listing) = (bucket.required("bucket")?, listing.required("listing")?);
        let (options, list_versions) = options.read()?.options()?;
        let sdk = client.sdk.clone();
        let call = async move {
            if list_versions {
                let page = sdk.list_versions(&bucket, &options).await?;
                listing.set(|| shown(&page.entries, page.next.as_deref()));
            } else {
                let page = sdk.list(&bucket, &options).await?;
                listing.set(|| shown(&page.entries, page.next.as_deref()));
            }
            Ok(())
        };
        Ok(Work::without_memory(call, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_list_buckets(
    client: Handle<Client>,
    listing: OutPtr<ViewPtr<ListingView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    make(client.required("client"), &call, |client| {
        let listing = listing.required("listing")?;
        let sdk = client.sdk.clone();
        let call = async move {
            let buckets = sdk.list_buckets().await?;
            listing.set(|| shown(&buckets, None));
            Ok(())
        };
        Ok(Work::without_memory(call, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_create_bucket(
    client: Handle<Client>,
    bucket: CStrPtr,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    make(client.required("client"), &call, |client| {
        let (bucket, sdk) = (bucket.required("bucket")?, client.sdk.clone());
        Ok(Work::without_memory(
            async move { Ok(sdk.create_bucket(&bucket).await?) },
            true,
        ))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_delete_bucket(
    client: Handle<Client>,
    bucket: CStrPtr,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    make(client.required("client"), &call, |client| {
        let (bucket, sdk) = (bucket.required("bucket")?, client.sdk.clone());
        Ok(Work::without_memory(
            async move { Ok(sdk.delete_bucket(&bucket).await?) },
            true,
        ))
    })
}
