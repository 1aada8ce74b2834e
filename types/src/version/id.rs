//! Version ids. Most ids are assigned by this cluster. A *foreign* id was assigned by another S3
//! store, and was kept when the version was imported.
//!
//! The pair of `sequence` and `nonce` is called the version's *position*, because it locates the
//! version in its key's history.

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cmp::{Ordering, Reverse};
use std::fmt;
use std::str::FromStr;
use thiserror::Error;

const NULL_VERSION_ID: &str = "null";
/// Separator in the pagination marker of a version listing. The marker of an imported version is
/// its position, this character and its foreign id.
const LISTING_MARKER_SEPARATOR: char = '~';
/// Flag in the serialized `sequence`, set if a foreign id follows. To make space for the flag,
/// `sequence` is serialized as a `u128`. Without the flag, postcard encodes that `u128` exactly
/// like a `u64`, so local ids keep the encoding of earlier releases.
const FOREIGN_FLAG: u128 = 1 << 64;

/// Identifies a version of a key. Clients see:
///
/// - 32 hexadecimal digits for a locally written version;
/// - the foreign id for an imported version;
/// - `null` for the null version, which was written while versioning was not enabled.
///
/// Invariant: newer versions compare greater, and a key has at most one null version. Imported
/// versions sort before all locally written ones, so a client's write stays the latest version even
/// if an imported version arrives after it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct VersionId {
    /// Increases with each version of the key. Imported versions are numbered separately.
    pub sequence: u64,
    /// A random value that makes the id unguessable. It is 0 for any null version, and 1 for any
    /// other imported version.
    pub nonce: u64,
    /// The id in the store from which the version was imported.
    pub foreign_id: Option<ForeignId>,
}

impl VersionId {
    /// Returns the id of a version that was not imported.
    pub const fn new(sequence: u64, nonce: u64) -> Self {
        Self {
            sequence,
            nonce,
            foreign_id: None,
        }
    }

    /// Returns the id of an imported version.
    pub fn imported(sequence: u64, foreign_id: ForeignId) -> Self {
        Self {
            sequence,
            nonce: u64::from(foreign_id != ForeignId::NULL),
            foreign_id: Some(foreign_id),
        }
    }

    /// Returns whether this is the null version.
    pub const fn is_null(self) -> bool {
        self.nonce == 0
    }

    /// Returns a sort key under which newer versions of a key compare greater. The tuple holds
    /// whether the version was written locally, and its `sequence`.
    pub const fn rank(self) -> (bool, u64) {
        (self.foreign_id.is_none(), self.sequence)
    }

    /// Returns the reference by which clients name this version.
    pub const fn to_ref(self) -> VersionRef {
        match self.foreign_id {
            _ if self.is_null() => VersionRef::Null,
            Some(foreign_id) => VersionRef::Foreign(foreign_id),
            None => VersionRef::Id(self),
        }
    }

    /// Formats the id as a pagination marker for version listings. Unlike the `Display` form, the
    /// marker always includes the version's position, so it parses back to exactly this id.
    pub fn to_listing_marker(self) -> String {
        let position_hex = format!("{:016x}{:016x}", self.sequence, self.nonce);
        match self.foreign_id {
            None => position_hex,
            Some(foreign_id) => format!("{position_hex}{LISTING_MARKER_SEPARATOR}{foreign_id}"),
        }
    }
}

impl Ord for VersionId {
    /// Orders by rank. Ties are broken by descending nonce and foreign id, to match the order of
    /// the rows in the metadata tables.
    fn cmp(&self, other: &Self) -> Ordering {
        let sort_key = |id: &Self| (id.rank(), Reverse((id.nonce, id.foreign_id)));
        sort_key(self).cmp(&sort_key(other))
    }
}

impl PartialOrd for VersionId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.foreign_id {
            _ if self.is_null() => f.write_str(NULL_VERSION_ID),
            Some(foreign_id) => f.write_str(foreign_id.as_str()),
            None => f.write_str(&self.to_listing_marker()),
        }
    }
}

impl Serialize for VersionId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.foreign_id {
            None => (self.sequence, self.nonce).serialize(serializer),
            Some(foreign_id) => (
                u128::from(self.sequence) | FOREIGN_FLAG,
                self.nonce,
                foreign_id,
            )
                .serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for VersionId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(3, VersionIdVisitor)
    }
}

struct VersionIdVisitor;

impl<'de> Visitor<'de> for VersionIdVisitor {
    type Value = VersionId;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a version id")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<VersionId, A::Error> {
        let invalid_id_error = || A::Error::custom(VersionIdError);
        let flagged_sequence: u128 = fields.next_element()?.ok_or_else(invalid_id_error)?;
        let sequence =
            u64::try_from(flagged_sequence & !FOREIGN_FLAG).map_err(|_| invalid_id_error())?;
        let nonce = fields.next_element()?.ok_or_else(invalid_id_error)?;
        let foreign_id = match flagged_sequence & FOREIGN_FLAG {
            0 => None,
            _ => Some(fields.next_element()?.ok_or_else(invalid_id_error)?),
        };
        Ok(VersionId {
            sequence,
            nonce,
            foreign_id,
        })
    }
}

/// A version id that another S3 store assigned: `null`, or 16 to 46 URL-safe characters. This
/// format covers MinIO's UUIDs and the ids of Amazon S3 and Ceph. Stored padded with zero bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ForeignId([u8; Self::BYTES_MAX]);

impl ForeignId {
    const BYTES_MIN: usize = 16;
    const BYTES_MAX: usize = 46;
    /// The id of the other store's null version.
    pub const NULL: Self = Self::zero_padded(NULL_VERSION_ID);

    /// Pads a text of at most `BYTES_MAX` bytes with zeros.
    const fn zero_padded(text: &str) -> Self {
        let mut bytes = [0; Self::BYTES_MAX];
        bytes
            .split_at_mut(text.len())
            .0
            .copy_from_slice(text.as_bytes());
        Self(bytes)
    }

    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0)
            .unwrap_or_default()
            .trim_end_matches('\0')
    }
}

impl FromStr for ForeignId {
    type Err = VersionIdError;

    fn from_str(text: &str) -> Result<Self, VersionIdError> {
        let is_allowed_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let is_valid = text == NULL_VERSION_ID
            || ((Self::BYTES_MIN..=Self::BYTES_MAX).contains(&text.len())
                && text.bytes().all(is_allowed_byte));
        is_valid
            .then(|| Self::zero_padded(text))
            .ok_or(VersionIdError)
    }
}

impl TryFrom<String> for ForeignId {
    type Error = VersionIdError;

    fn try_from(text: String) -> Result<Self, VersionIdError> {
        text.parse()
    }
}

impl From<ForeignId> for String {
    fn from(id: ForeignId) -> Self {
        id.as_str().to_owned()
    }
}

impl fmt::Display for ForeignId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for ForeignId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
    }
}

/// A version id as given by a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum VersionRef {
    /// The key's null version, whatever its `sequence`.
    Null,
    Id(VersionId),
    /// An imported version, whatever its `sequence`.
    Foreign(ForeignId),
}

impl VersionRef {
    /// Interprets this reference's text as a foreign id. A `VersionRef::Id` is converted too,
    /// because an id imported from another tenfour cluster looks like a local id.
    pub fn to_foreign_id(self) -> Option<ForeignId> {
        match self {
            Self::Null => None,
            Self::Id(id) => id.to_listing_marker().parse().ok(),
            Self::Foreign(foreign_id) => Some(foreign_id),
        }
    }

    /// Returns whether this reference names the version `id`.
    pub fn matches(self, id: VersionId) -> bool {
        match self {
            Self::Null => id.is_null(),
            _ => {
                self == Self::Id(id)
                    || (id.foreign_id.is_some() && id.foreign_id == self.to_foreign_id())
            }
        }
    }

    /// Returns whether the serialized reference contains a foreign id. Processes below feature
    /// level 4 cannot decode such a reference.
    pub const fn is_foreign(self) -> bool {
        matches!(
            self,
            Self::Foreign(_)
                | Self::Id(VersionId {
                    foreign_id: Some(_),
                    ..
                })
        )
    }
}

impl fmt::Display for VersionRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => f.write_str(NULL_VERSION_ID),
            Self::Id(id) => id.fmt(f),
            Self::Foreign(foreign_id) => foreign_id.fmt(f),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("invalid version id: must be `null` or an id from an earlier response")]
pub struct VersionIdError;

impl FromStr for VersionRef {
    type Err = VersionIdError;

    fn from_str(text: &str) -> Result<Self, VersionIdError> {
        if text == NULL_VERSION_ID {
            return Ok(Self::Null);
        }
        if let Some((position_hex, foreign_id_text)) = text.split_once(LISTING_MARKER_SEPARATOR) {
            let sequence = parse_position(position_hex).ok_or(VersionIdError)?.sequence;
            return Ok(Self::Id(VersionId::imported(
                sequence,
                foreign_id_text.parse()?,
            )));
        }
        parse_position(text).map_or_else(|| text.parse().map(Self::Foreign), |id| Ok(Self::Id(id)))
    }
}

/// Parses a version's `sequence` and `nonce` from 32 lower-case hexadecimal digits.
fn parse_position(text: &str) -> Option<VersionId> {
    let is_valid_hex = text.len() == 32
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let (sequence_hex, nonce_hex) = text.split_at_checked(16).filter(|_| is_valid_hex)?;
    let parse_hex = |digits| u64::from_str_radix(digits, 16).ok();
    Some(VersionId::new(
        parse_hex(sequence_hex)?,
        parse_hex(nonce_hex)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOREIGN_UUID: &str = "0b1d9f0e-6c1a-4a52-9d57-3f1c2e7a8b90";

    #[test]
    fn version_ids_round_trip() {
        let id = VersionId::new(7, u64::MAX);
        assert_eq!(id.to_string(), "0000000000000007ffffffffffffffff");
        assert_eq!(id.to_string().parse(), Ok(VersionRef::Id(id)));
        let null_version = VersionId::new(9, 0);
        assert_eq!(null_version.to_string(), "null");
        assert_eq!("null".parse(), Ok(VersionRef::Null));
        assert_eq!(
            null_version.to_listing_marker().parse(),
            Ok(VersionRef::Id(null_version))
        );
        for invalid_id in [
            "",
            "Null",
            "7",
            "7~null",
            &"g".repeat(47),
            &"é".repeat(16),
            &"+".repeat(32),
        ] {
            assert_eq!(
                invalid_id.parse::<VersionRef>(),
                Err(VersionIdError),
                "{invalid_id}"
            );
        }
    }

    #[test]
    fn imported_versions_keep_their_ids_and_are_older_than_all_others() {
        for text in [FOREIGN_UUID, "null", "0000000000000007ffffffffffffffff"] {
            let id = VersionId::imported(u64::MAX, text.parse().unwrap());
            assert_eq!(id.to_string(), text);
            assert!(text.parse::<VersionRef>().unwrap().matches(id), "{text}");
            assert_eq!(id.to_listing_marker().parse(), Ok(VersionRef::Id(id)));
            assert!(id < VersionId::default());
        }
    }

    #[test]
    fn local_ids_keep_their_legacy_encoding() {
        let local_id = VersionId::new(u64::MAX, 300);
        assert_eq!(
            postcard::to_stdvec(&local_id),
            postcard::to_stdvec(&(u64::MAX, 300_u64))
        );
        let ids = [
            local_id,
            VersionId::imported(5, FOREIGN_UUID.parse().unwrap()),
            local_id,
        ];
        assert_eq!(
            postcard::from_bytes(&postcard::to_stdvec(&ids).unwrap()),
            Ok(ids)
        );
    }
}
