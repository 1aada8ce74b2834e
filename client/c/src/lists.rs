//! C functions for listing objects and versions, and for managing buckets.
#![allow(unsafe_code)] // Exports functions to C with `no_mangle`.

use crate::call::{Call, PreparedCall, run_call};
use crate::client::Client;
use crate::options::CListOptions;
use crate::raw::{CStrPtr, Handle, OptionsPtr, OutPtr, ViewPtr};
use crate::views::{ErrorView, ListingView, listing_view};

#[unsafe(no_mangle)]
extern "C" fn tenfour_list_objects(
    client: Handle<Client>,
    bucket: CStrPtr,
    options: OptionsPtr<CListOptions>,
    listing: OutPtr<ViewPtr<ListingView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let listing_out = listing.require_non_null("listing")?;
        let (options, should_list_versions) = options.read()?.to_sdk_options()?;
        let sdk_client = client.sdk.clone();
        let future = async move {
            if should_list_versions {
                let page = sdk_client.list_versions(&bucket, &options).await?;
                listing_out.set(|| listing_view(&page.entries, page.next.as_deref()));
            } else {
                let page = sdk_client.list(&bucket, &options).await?;
                listing_out.set(|| listing_view(&page.entries, page.next.as_deref()));
            }
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_list_buckets(
    client: Handle<Client>,
    listing: OutPtr<ViewPtr<ListingView>>,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let listing_out = listing.require_non_null("listing")?;
        let sdk_client = client.sdk.clone();
        let future = async move {
            let buckets = sdk_client.list_buckets().await?;
            listing_out.set(|| listing_view(&buckets, None));
            Ok(())
        };
        Ok(PreparedCall::without_memory(future, false))
    })
}

#[unsafe(no_mangle)]
extern "C" fn tenfour_create_bucket(
    client: Handle<Client>,
    bucket: CStrPtr,
    call: Handle<Call>,
) -> ViewPtr<ErrorView> {
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let sdk_client = client.sdk.clone();
        Ok(PreparedCall::without_memory(
            async move { Ok(sdk_client.create_bucket(&bucket).await?) },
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
    run_call(client.required("client"), &call, |client| {
        let bucket = bucket.to_required_string("bucket")?;
        let sdk_client = client.sdk.clone();
        Ok(PreparedCall::without_memory(
            async move { Ok(sdk_client.delete_bucket(&bucket).await?) },
            true,
        ))
    })
}
