//! Resolves a requested range or part to byte offsets in an object.

use tenfour_metadata_client::api::ObjectView;
use tenfour_ops::transfer::{ReadError, ReadRange};
use tenfour_types::{Body, invariant};

/// Returns the byte range whose segments (data locations) to look up. The object's size is not
/// known yet, so the range may be larger than the request. Returns `None` for a HEAD, which needs
/// no segments.
pub(super) fn lookup_range(requested_range: ReadRange) -> Option<(u64, u64)> {
    match requested_range {
        ReadRange::Head => None,
        ReadRange::All | ReadRange::Suffix(_) | ReadRange::Part(_) => Some((0, u64::MAX)),
        ReadRange::From(start, end) => Some((start, end.unwrap_or(u64::MAX))),
    }
}

/// Returns the requested bytes as a half-open range.
pub(super) fn resolve_range(
    requested_range: ReadRange,
    view: &ObjectView,
) -> Result<(u64, u64), ReadError> {
    let size = view.manifest.size;
    match requested_range {
        ReadRange::Head => Ok((0, 0)),
        ReadRange::Part(part_number) => part_range(view, part_number).ok_or(ReadError::NoSuchPart),
        _ => {
            let (start, end) = requested_range
                .to_byte_range(size)
                .ok_or(ReadError::InvalidRange { size })?;
            invariant!(
                start <= end && end <= size,
                "a resolved range must lie within the object"
            );
            Ok((start, end))
        }
    }
}

/// Returns the byte range of a part. For a multipart object, `view` must come from a lookup of that
/// part, because such a view contains only that part and its segments. Any other object has exactly
/// one part.
fn part_range(view: &ObjectView, part_number: u32) -> Option<(u64, u64)> {
    let size = view.manifest.size;
    match &view.manifest.body {
        Body::Extents(_) | Body::Chunks | Body::Omitted => (part_number == 1).then_some((0, size)),
        Body::Parts { parts, .. } => {
            let part = parts.first()?;
            let start = view
                .segments
                .first()
                .map_or(size, |segment| segment.object_offset);
            Some((start, start + part.bytes))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tenfour_types::{Attributes, CommandId, ETag, Headers, LeaseId, Manifest};

    #[test]
    fn non_multipart_object_has_one_part() {
        let manifest = Manifest {
            version: CommandId {
                lease: LeaseId(1),
                sequence: 1,
            },
            size: 10,
            etag: ETag {
                md5: [0; 16],
                parts: None,
            },
            modified_ms: 0,
            checksums: Vec::new(),
            headers: Headers::default(),
            body: Body::Omitted,
        };
        let view = ObjectView {
            manifest,
            part_count: None,
            segments: Vec::new(),
            attributes: Attributes::default(),
        };
        assert_eq!(resolve_range(ReadRange::Part(1), &view).unwrap(), (0, 10));
        assert!(matches!(
            resolve_range(ReadRange::Part(2), &view),
            Err(ReadError::NoSuchPart)
        ));
    }
}
