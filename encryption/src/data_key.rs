//! Per-object data keys.

use std::fmt;
use std::sync::Arc;
use zeroize::Zeroizing;

pub const KEY_BYTES: usize = 32;

/// The random encryption key of one object or multipart upload. The key is never reused for another
/// object. Its memory is zeroized when the last clone is dropped.
#[derive(Clone)]
pub struct DataKey(Arc<Zeroizing<[u8; KEY_BYTES]>>);

impl DataKey {
    /// Generates a random key.
    ///
    /// # Panics
    /// If the operating system's random number generator fails.
    #[allow(clippy::expect_used)] // The Linux RNG does not fail after boot.
    pub fn random() -> Self {
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        getrandom::fill(&mut *bytes).expect("failed to get random bytes from the operating system");
        Self(Arc::new(bytes))
    }

    pub fn new(bytes: [u8; KEY_BYTES]) -> Self {
        Self(Arc::new(Zeroizing::new(bytes)))
    }

    pub fn bytes(&self) -> &[u8; KEY_BYTES] {
        &self.0
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DataKey(…)")
    }
}
