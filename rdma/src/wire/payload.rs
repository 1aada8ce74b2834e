//! Encryption where a peer reaches into memory: over `shm` and `verbs`, for connections whose users know of it.
//!
//! Bytes are encrypted in the sender's memory before a WRITE, and decrypted by whoever seals the grant. The tag, which has no place in that
//! memory, comes in a message behind the WRITE:
//!
//! ```text
//! 0 what: 0 a message   1 a WRITE, and a message   2 a WRITE with immediate data   3 a WRITE
//! 1 of a WRITE: key (8), address (8), bytes (4), tag (16)      then the message, or the immediate data (4)
//! ```
//!
//! That is sealed as a whole, its tag (16) behind it. Messages and WRITEs are numbered apart, each with the keys of a [`RecordKeys`].
//! So a WRITE has to be of memory that nobody else holds, no byte is written twice, and nothing is granted for reading.

use super::keys::{Agreed, RecordKeys};
use aws_lc_rs::aead::{Aad, LessSafeKey, Nonce};
use aws_lc_rs::error::Unspecified;
use parking_lot::Mutex;
use std::sync::Arc;

const TAG_BYTES: usize = 16;
const WRITTEN_BYTES: usize = 36;
/// What a message grows by at most.
pub(crate) const MORE_BYTES: usize = 1 + WRITTEN_BYTES + 4 + TAG_BYTES;

/// A WRITE, as its sender tells of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Written {
    pub(crate) key: u64,
    pub(crate) address: u64,
    pub(crate) bytes: u32,
    tag: [u8; TAG_BYTES],
}

impl Written {
    fn encode(&self) -> [u8; WRITTEN_BYTES] {
        let mut bytes = [0; WRITTEN_BYTES];
        bytes[..8].copy_from_slice(&self.key.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.address.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.bytes.to_le_bytes());
        bytes[20..].copy_from_slice(&self.tag);
        bytes
    }

    fn decode(bytes: &[u8; WRITTEN_BYTES]) -> Option<Self> {
        let key = u64::from_le_bytes(*bytes.first_chunk()?);
        let address = u64::from_le_bytes(*bytes.get(8..)?.first_chunk()?);
        let length = u32::from_le_bytes(*bytes.get(16..)?.first_chunk()?);
        Some(Self { key, address, bytes: length, tag: *bytes.last_chunk()? })
    }
}

/// What a message says.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Said {
    Message(Vec<u8>),
    Immediate(u32),
    Nothing,
}

/// What was written, and waits to be decrypted.
pub(crate) struct Landed {
    /// Of the grant's range.
    pub(crate) offset: usize,
    bytes: usize,
    tag: [u8; TAG_BYTES],
    key: Arc<LessSafeKey>,
    nonce: Nonce,
}

impl Landed {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Decrypts it in place; what is not what the peer wrote becomes zeroes, and false is returned.
    pub(crate) fn open(self, range: &mut [u8]) -> bool {
        let Some(written) = range.get_mut(self.offset..).and_then(|rest| rest.get_mut(..self.bytes)) else {
            return false;
        };
        let opened = self.key.open_in_place_separate_tag(self.nonce, Aad::empty(), &self.tag, written);
        let is_open = opened.is_ok();
        if !is_open {
            written.fill(0);
        }
        is_open
    }
}

/// The keys of one direction.
struct Direction {
    messages: RecordKeys,
    written: RecordKeys,
    /// Something came that the peer did not say: nothing is believed any more.
    is_broken: bool,
}

/// Both directions of a connection.
pub(crate) struct Payloads {
    outgoing: Mutex<Direction>,
    incoming: Mutex<Direction>,
}

/// Encrypts what one chain of operations says. While it is there, nobody else does: so numbers are given in the order of posting.
pub(crate) struct Sealing<'a>(parking_lot::MutexGuard<'a, Direction>);

impl Payloads {
    /// For a connection whose peer reaches into memory.
    pub(crate) fn derive(secret: &Agreed, is_initiator: bool) -> Result<Self, Unspecified> {
        let initiators = (secret.keys("initiator to acceptor")?, secret.keys("written by the initiator")?);
        let acceptors = (secret.keys("acceptor to initiator")?, secret.keys("written by the acceptor")?);
        let (ours, theirs) = if is_initiator { (initiators, acceptors) } else { (acceptors, initiators) };
        Ok(Self::new(ours, theirs))
    }

    /// Of the keys for messages and for WRITEs, of what this end sends and of what it receives.
    pub(crate) fn new(ours: (RecordKeys, RecordKeys), theirs: (RecordKeys, RecordKeys)) -> Self {
        let direction = |(messages, written)| Mutex::new(Direction { messages, written, is_broken: false });
        Self { outgoing: direction(ours), incoming: direction(theirs) }
    }

    pub(crate) fn seal(&self) -> Sealing<'_> {
        Sealing(self.outgoing.lock())
    }

    /// What the next message of the peer says, and the WRITE before it; `None` when it is not the next one.
    pub(crate) fn open(&self, message: &[u8]) -> Option<(Option<(Written, Landing)>, Said)> {
        let mut incoming = self.incoming.lock();
        if incoming.is_broken {
            return None;
        }
        let opened = incoming.open(message);
        incoming.is_broken = opened.is_none();
        opened
    }
}

/// Of a WRITE that the grant's table has yet to find.
pub(crate) struct Landing {
    key: Arc<LessSafeKey>,
    nonce: Nonce,
}

impl Landing {
    pub(crate) fn at(self, offset: usize, written: &Written) -> Landed {
        let Self { key, nonce } = self;
        Landed { offset, bytes: written.bytes as usize, tag: written.tag, key, nonce }
    }
}

impl Direction {
    fn open(&mut self, message: &[u8]) -> Option<(Option<(Written, Landing)>, Said)> {
        let mut message = message.to_vec();
        let (key, nonce) = self.messages.next();
        let plain = key.open_in_place(nonce, Aad::empty(), &mut message).ok()?;
        let (what, rest) = plain.split_first()?;
        let (written, rest) = match what {
            0 => (None, rest),
            _ => {
                let (written, rest) = rest.split_first_chunk()?;
                let written = Written::decode(written)?;
                let (key, nonce) = self.written.next();
                (Some((written, Landing { key: key.clone(), nonce })), rest)
            }
        };
        let said = match what {
            0 | 1 => Said::Message(rest.to_vec()),
            2 => Said::Immediate(u32::from_le_bytes(rest.try_into().ok()?)),
            3 if rest.is_empty() => Said::Nothing,
            _ => return None,
        };
        Some((written, said))
    }
}

#[allow(clippy::expect_used)] // AES-GCM refuses only what is longer than any memory that can be granted.
impl Sealing<'_> {
    /// Encrypts what is about to be written there.
    pub(crate) fn write(&mut self, plain: &mut [u8], key: u64, address: u64) -> Written {
        let (cipher, nonce) = self.0.written.next();
        let sealed = cipher.seal_in_place_separate_tag(nonce, Aad::empty(), plain).expect("it is short");
        let mut tag = [0; TAG_BYTES];
        tag.copy_from_slice(sealed.as_ref());
        Written { key, address, bytes: plain.len() as u32, tag }
    }

    /// The message that tells of a WRITE, or says something, or both.
    pub(crate) fn say(&mut self, written: Option<&Written>, said: &Said) -> Vec<u8> {
        let (what, rest) = match (written, said) {
            (None, Said::Message(message)) => (0, &message[..]),
            (_, Said::Message(message)) => (1, &message[..]),
            (_, Said::Immediate(value)) => (2, &value.to_le_bytes()[..]),
            (_, Said::Nothing) => (3, &[][..]),
        };
        let mut bytes = Vec::with_capacity(rest.len() + MORE_BYTES);
        bytes.push(what);
        written.iter().for_each(|written| bytes.extend_from_slice(&written.encode()));
        bytes.extend_from_slice(rest);
        let (cipher, nonce) = self.0.messages.next();
        cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes).expect("a message is short");
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::hkdf::{HKDF_SHA256, Prk};
    use proptest::prelude::*;

    fn ends() -> (Payloads, Payloads) {
        let keys = |seed: u8| RecordKeys::new(Prk::new_less_safe(HKDF_SHA256, &[seed; 32]));
        let both = |seed| (keys(seed), keys(seed + 1));
        (Payloads::new(both(1), both(3)), Payloads::new(both(3), both(1)))
    }

    #[test]
    fn what_was_written_is_read_once_its_tag_has_come() {
        let (near, far) = ends();
        let mut memory = *b"....a secret....";
        let mut sealing = near.seal();
        let written = sealing.write(&mut memory[4..12], 7, 1004);
        let told = [
            sealing.say(Some(&written), &Said::Message(b"and".to_vec())),
            sealing.say(None, &Said::Message(Vec::new())),
            sealing.say(Some(&written), &Said::Immediate(9)),
        ];
        drop(sealing);
        assert!(!memory.windows(3).any(|piece| b"a secret".windows(3).any(|secret| secret == piece)));
        let (landed, said) = far.open(&told[0]).unwrap();
        let (heard, landing) = landed.unwrap();
        assert_eq!((heard, said), (written, Said::Message(b"and".to_vec())));
        assert!(landing.at(4, &heard).open(&mut memory));
        assert_eq!(&memory, b"....a secret....");
        assert_eq!(far.open(&told[1]).unwrap().1, Said::Message(Vec::new()));
        // The second WRITE was never made: what lies there is not what its tag is of.
        let (landed, said) = far.open(&told[2]).unwrap();
        assert_eq!(said, Said::Immediate(9));
        let (heard, landing) = landed.unwrap();
        assert!(!landing.at(4, &heard).open(&mut memory));
        assert_eq!(&memory, b"....\0\0\0\0\0\0\0\0....");
        assert!(far.open(&told[1]).is_none(), "a replay");
        let next = near.seal().say(None, &Said::Message(Vec::new()));
        assert!(far.open(&next).is_none(), "nothing is believed after it");
    }

    proptest! {
        /// Who has the keys may say anything, and harms nobody.
        #[test]
        fn sealed_nonsense_is_refused_or_harmless(mut said in prop::collection::vec(any::<u8>(), 0..80), what in 0u8..6) {
            said.iter_mut().take(1).for_each(|first| *first = what);
            let (near, far) = ends();
            let plain = said.clone();
            let mut outgoing = near.outgoing.lock();
            let (cipher, nonce) = outgoing.messages.next();
            cipher.seal_in_place_append_tag(nonce, Aad::empty(), &mut said).unwrap();
            match far.open(&said) {
                Some((None, Said::Message(message))) => prop_assert_eq!(&message[..], &plain[1..]),
                Some((written, _)) => prop_assert!(written.is_some() && (1..4).contains(&what)),
                None => prop_assert!(plain.is_empty() || what > 0),
            }
        }
    }

    #[test]
    fn a_message_grows_by_no_more_than_there_is_room_for() {
        let near = ends().0;
        let mut sealing = near.seal();
        let written = sealing.write(&mut [1; 10], 1, 1);
        for said in [Said::Message(vec![7; 100]), Said::Immediate(1), Said::Nothing] {
            let said_bytes = if let Said::Message(message) = &said { message.len() } else { 0 };
            assert!(sealing.say(Some(&written), &said).len() <= said_bytes + MORE_BYTES);
        }
    }
}
