//! The structures that are returned to C, called views: errors, object information, listings and
//! batch results. `tenfour.h` documents their fields.
//!
//! Invariant: a view is allocated together with everything that it points to (see `raw::ViewPtr`).
//! That data is kept in vectors that are never modified, so the pointers stay valid.

use crate::error::CallError;
use crate::raw::{Handle, View, ViewPtr};
use std::ffi::{c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use tenfour_client::native::{Bucket, Entry, ObjectInfo, VersionEntry};

/// Owns NUL-terminated strings.
#[derive(Default)]
pub struct StringArena(Vec<Vec<u8>>);

impl StringArena {
    /// Stores a copy of `text`, and returns a pointer to it.
    pub fn add(&mut self, text: &str) -> *const c_char {
        let mut bytes = Vec::with_capacity(text.len() + 1);
        bytes.extend_from_slice(text.as_bytes());
        bytes.push(0);
        let start = bytes.as_ptr().cast();
        self.0.push(bytes);
        start
    }

    /// Like `add`, but returns NULL for `None`.
    pub fn add_optional(&mut self, text: Option<&str>) -> *const c_char {
        text.map_or(std::ptr::null(), |text| self.add(text))
    }
}

/// Mirrors `tenfour_error` in `tenfour.h`.
#[repr(C)]
pub struct ErrorView {
    kind: c_int,
    is_retryable: bool,
    outcome_unknown: bool,
    needed: u64,
    text: *const c_char,
    code: *const c_char,
}

impl View for ErrorView {
    type Owner = StringArena;
}

/// Converts an error to a `tenfour_error`.
pub fn error_view(call_error: &CallError) -> ViewPtr<ErrorView> {
    let mut strings = StringArena::default();
    let view = ErrorView {
        kind: call_error.kind as c_int,
        is_retryable: call_error.is_retryable,
        outcome_unknown: call_error.outcome_unknown,
        needed: call_error.needed_bytes,
        text: strings.add(&call_error.message),
        code: strings.add_optional(call_error.code.as_deref()),
    };
    ViewPtr::new(view, strings)
}

/// Runs the body of a C function. Returns NULL on success, and converts errors and panics to a
/// `tenfour_error`.
pub fn catch_errors(body: impl FnOnce() -> Result<(), CallError>) -> ViewPtr<ErrorView> {
    match catch_unwind(AssertUnwindSafe(body)) {
        Ok(Ok(())) => ViewPtr::NULL,
        Ok(Err(call_error)) => error_view(&call_error),
        Err(_) => error_view(&CallError::bug()),
    }
}

/// Runs the body of a C function that cannot return an error. Returns `fallback` on a panic.
pub fn catch_panic_or<T>(fallback: T, body: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(body)).unwrap_or(fallback)
}

/// Mirrors `tenfour_header` in `tenfour.h`.
#[repr(C)]
pub struct HeaderView {
    name: *const c_char,
    value: *const c_char,
}

/// Mirrors `tenfour_object` in `tenfour.h`.
#[repr(C)]
pub struct ObjectView {
    size: u64,
    start: u64,
    count: u64,
    modified_ms: i64,
    etag: *const c_char,
    version_id: *const c_char,
    transport: *const c_char,
    headers: *const HeaderView,
    headers_count: usize,
}

impl View for ObjectView {
    type Owner = (StringArena, Vec<HeaderView>);
}

/// Builds the result of a GET or HEAD.
pub fn object_view(object: &ObjectInfo, range: (u64, u64), transport: &str) -> ViewPtr<ObjectView> {
    let mut strings = StringArena::default();
    let to_header_view = |(name, value): &(String, String)| HeaderView {
        name: strings.add(name),
        value: strings.add(value),
    };
    // Omit the version id header, because `ObjectView` has a field for it.
    let stored_headers = object
        .headers
        .0
        .iter()
        .filter(|(name, _)| name != "x-amz-version-id");
    let headers: Vec<HeaderView> = stored_headers.map(to_header_view).collect();
    let view = ObjectView {
        size: object.size,
        start: range.0,
        count: range.1.saturating_sub(range.0),
        modified_ms: to_c_millis(object.modified_ms),
        etag: strings.add(&object.etag.to_string()),
        version_id: strings.add_optional(object.version_id()),
        transport: strings.add(transport),
        headers: first_or_null(&headers),
        headers_count: headers.len(),
    };
    ViewPtr::new(view, (strings, headers))
}

/// Builds the result of a PUT or a completed upload.
pub fn stored_object_view(
    size: u64,
    etag: &str,
    version_id: Option<&str>,
    transport: &str,
) -> ViewPtr<ObjectView> {
    written_range_view(0, size, etag, version_id, transport)
}

/// Describes an object of `size` bytes, of which a call wrote those from `start` on.
pub fn written_range_view(
    start: u64,
    size: u64,
    etag: &str,
    version_id: Option<&str>,
    transport: &str,
) -> ViewPtr<ObjectView> {
    let mut strings = StringArena::default();
    let view = ObjectView {
        size,
        start,
        count: size - start,
        modified_ms: 0,
        etag: strings.add(etag),
        version_id: strings.add_optional(version_id),
        transport: strings.add(transport),
        headers: std::ptr::null(),
        headers_count: 0,
    };
    ViewPtr::new(view, (strings, Vec::new()))
}

/// Mirrors `tenfour_entry` in `tenfour.h`.
#[repr(C)]
pub struct EntryView {
    key: *const c_char,
    key_length: usize,
    is_prefix: bool,
    is_latest: bool,
    is_marker: bool,
    size: u64,
    modified_ms: i64,
    etag: *const c_char,
    version_id: *const c_char,
}

/// Mirrors `tenfour_listing` in `tenfour.h`.
#[repr(C)]
pub struct ListingView {
    entries: *const *const EntryView,
    count: usize,
    next: *const c_char,
}

impl View for ListingView {
    type Owner = (StringArena, Vec<EntryView>, Vec<*const EntryView>);
}

/// Converts an object, a version, a common prefix or a bucket to an entry of a C listing.
pub trait ToEntry {
    /// Builds the entry, storing its strings in `strings`.
    fn to_entry(&self, strings: &mut StringArena) -> EntryView;
}

fn entry_for_key(key: &str, strings: &mut StringArena) -> EntryView {
    EntryView {
        key: strings.add(key),
        key_length: key.len(),
        is_prefix: false,
        is_latest: false,
        is_marker: false,
        size: 0,
        modified_ms: 0,
        etag: std::ptr::null(),
        version_id: std::ptr::null(),
    }
}

impl ToEntry for Entry {
    fn to_entry(&self, strings: &mut StringArena) -> EntryView {
        match self {
            Self::Object {
                key,
                size,
                etag,
                modified_ms,
                ..
            } => EntryView {
                size: *size,
                is_latest: true,
                modified_ms: to_c_millis(*modified_ms),
                etag: strings.add(&etag.to_string()),
                ..entry_for_key(key, strings)
            },
            Self::CommonPrefix(prefix) => EntryView {
                is_prefix: true,
                ..entry_for_key(prefix, strings)
            },
        }
    }
}

impl ToEntry for VersionEntry {
    fn to_entry(&self, strings: &mut StringArena) -> EntryView {
        match self {
            Self::Version {
                key,
                version,
                is_latest,
                is_marker,
                size,
                etag,
                modified_ms,
            } => EntryView {
                size: *size,
                is_latest: *is_latest,
                is_marker: *is_marker,
                modified_ms: to_c_millis(*modified_ms),
                etag: strings.add(&etag.to_string()),
                version_id: strings.add(version),
                ..entry_for_key(key, strings)
            },
            Self::CommonPrefix(prefix) => EntryView {
                is_prefix: true,
                ..entry_for_key(prefix, strings)
            },
        }
    }
}

impl ToEntry for Bucket {
    fn to_entry(&self, strings: &mut StringArena) -> EntryView {
        EntryView {
            modified_ms: to_c_millis(self.created_ms),
            ..entry_for_key(&self.name, strings)
        }
    }
}

/// Returns a pointer to the first item, or NULL if there are none. An empty slice's pointer is
/// non-NULL but dangling, and some languages assume that every non-NULL pointer is valid.
fn first_or_null<T>(items: &[T]) -> *const T {
    if items.is_empty() {
        std::ptr::null()
    } else {
        items.as_ptr()
    }
}

/// Builds a listing. `next_token` is the continuation token, if there is another page.
pub fn listing_view(items: &[impl ToEntry], next_token: Option<&str>) -> ViewPtr<ListingView> {
    let mut strings = StringArena::default();
    let entries: Vec<EntryView> = items
        .iter()
        .map(|item| item.to_entry(&mut strings))
        .collect();
    let entry_pointers: Vec<*const EntryView> = entries.iter().map(std::ptr::from_ref).collect();
    let view = ListingView {
        entries: first_or_null(&entry_pointers),
        count: entry_pointers.len(),
        next: strings.add_optional(next_token),
    };
    ViewPtr::new(view, (strings, entries, entry_pointers))
}

/// The result of one item of a batch. Mirrors `tenfour_result` in `tenfour.h`. Dropping it frees
/// `error` and `object`, but not `handle`.
#[repr(C)]
pub struct ResultView {
    error: ViewPtr<ErrorView>,
    object: ViewPtr<ObjectView>,
    offset: usize,
    handle: *const c_void,
}

impl ResultView {
    /// Builds the result of a batch item that succeeded. For a read, `offset` is the position of
    /// the item's data in the caller's buffer.
    pub fn success(object: ViewPtr<ObjectView>, offset: usize) -> Self {
        Self {
            error: ViewPtr::NULL,
            object,
            offset,
            handle: std::ptr::null(),
        }
    }

    /// Builds the result of an item that failed.
    pub fn failure(error: &CallError) -> Self {
        let mut result = Self::success(ViewPtr::NULL, 0);
        result.error = error_view(error);
        result
    }

    /// Attaches the handle of an opened object. The C caller must free it separately from the
    /// batch.
    pub fn with_handle<T>(mut self, handle: Handle<T>) -> Self {
        self.handle = handle.into_raw();
        self
    }
}

impl Drop for ResultView {
    fn drop(&mut self) {
        std::mem::replace(&mut self.error, ViewPtr::NULL).free();
        std::mem::replace(&mut self.object, ViewPtr::NULL).free();
    }
}

/// Mirrors `tenfour_batch` in `tenfour.h`.
#[repr(C)]
pub struct BatchView {
    results: *const *const ResultView,
    count: usize,
}

impl View for BatchView {
    type Owner = (Vec<ResultView>, Vec<*const ResultView>);
}

/// Builds the list of a batch's results.
pub fn batch_view(results: Vec<ResultView>) -> ViewPtr<BatchView> {
    let result_pointers: Vec<*const ResultView> = results.iter().map(std::ptr::from_ref).collect();
    let view = BatchView {
        results: first_or_null(&result_pointers),
        count: result_pointers.len(),
    };
    ViewPtr::new(view, (results, result_pointers))
}

fn to_c_millis(unix_ms: u64) -> i64 {
    i64::try_from(unix_ms).unwrap_or(i64::MAX)
}

/// The functions with which C frees results.
mod free_functions {
    #![allow(unsafe_code)] // Exports functions to C with `no_mangle`.

    use super::{BatchView, ErrorView, ListingView, ObjectView, ViewPtr, catch_panic_or};

    #[unsafe(no_mangle)]
    extern "C" fn tenfour_error_free(error: ViewPtr<ErrorView>) {
        catch_panic_or((), || error.free());
    }

    #[unsafe(no_mangle)]
    extern "C" fn tenfour_object_free(object: ViewPtr<ObjectView>) {
        catch_panic_or((), || object.free());
    }

    #[unsafe(no_mangle)]
    extern "C" fn tenfour_batch_free(batch: ViewPtr<BatchView>) {
        catch_panic_or((), || batch.free());
    }

    #[unsafe(no_mangle)]
    extern "C" fn tenfour_listing_free(listing: ViewPtr<ListingView>) {
        catch_panic_or((), || listing.free());
    }
}
