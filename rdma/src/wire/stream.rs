//! Encryption and decryption for the two directions of a stream. Data is encrypted in units called
//! records, as in TLS. The types here do no I/O of their own, so that callers can batch records
//! into large writes.

use super::keys::SharedSecret;
use super::legacy::{self, record};
use super::tls::{self, TlsSession};
use aws_lc_rs::error::Unspecified;
use std::io;

/// The ciphers for both directions of an encrypted stream.
///
/// `channel_binding` is a value unique to this stream. Clients include it in their login messages,
/// so that a login cannot be replayed on another stream.
pub(crate) struct StreamCiphers {
    pub(crate) sealer: Sealer,
    pub(crate) opener: Opener,
    pub(crate) channel_binding: [u8; 32],
}

/// The result of a key exchange: a TLS session, or a bare shared secret if the peer runs an old
/// release without TLS.
pub(crate) enum KeyExchangeResult {
    Tls(Box<TlsSession>),
    Legacy(Box<SharedSecret>),
}

impl KeyExchangeResult {
    pub(crate) fn secret(&self) -> &SharedSecret {
        match self {
            Self::Tls(tls) => &tls.secret,
            Self::Legacy(secret) => secret,
        }
    }

    pub(crate) fn into_stream_ciphers(
        self,
        is_initiator: bool,
    ) -> Result<StreamCiphers, Unspecified> {
        let channel_binding = self.secret().derive_bytes("binding")?;
        let (sealer, opener) = match self {
            Self::Tls(tls) => {
                let (sealer, opener) = tls.split();
                (Protocol::Tls(sealer), Protocol::Tls(opener))
            }
            Self::Legacy(secret) => {
                let (sealer, opener) = legacy::derive_record_ciphers(&secret, is_initiator)?;
                (Protocol::Legacy(sealer), Protocol::Legacy(opener))
            }
        };
        Ok(StreamCiphers {
            sealer: Sealer(sealer),
            opener: Opener(opener),
            channel_binding,
        })
    }
}

enum Protocol<T, L> {
    Tls(T),
    Legacy(L),
}

/// Encrypts outgoing records.
pub struct Sealer(Protocol<tls::TlsSealer, record::Sealer>);

impl Sealer {
    /// Encrypts the concatenation of `parts` into records, and appends them to `out`. Returns the
    /// number of input bytes consumed.
    ///
    /// Stops when the input ends, or once at least `input_limit_bytes` bytes are consumed. The
    /// limit is checked only between records, so it can be exceeded.
    pub fn seal<'a>(
        &mut self,
        parts: impl IntoIterator<Item = &'a [u8]>,
        input_limit_bytes: usize,
        out: &mut Vec<u8>,
    ) -> usize {
        match &mut self.0 {
            Protocol::Tls(sealer) => sealer.seal(parts, input_limit_bytes, out),
            Protocol::Legacy(sealer) => sealer.seal(parts, input_limit_bytes, out),
        }
    }
}

/// Decrypts incoming records.
pub struct Opener(Protocol<tls::TlsOpener, record::Opener>);

impl Opener {
    /// Passes the next authenticated plaintext to `consume_plaintext`, which returns how many of
    /// the bytes it used. Returns that number, or 0 at the end of the stream.
    ///
    /// Calls `read_ciphertext` to read ciphertext from the stream, and propagates its errors. After
    /// `WouldBlock`, the call can be retried. Fails with `InvalidData` if a record was modified in
    /// transit.
    pub fn read_with(
        &mut self,
        read_ciphertext: impl FnMut(&mut [u8]) -> io::Result<usize>,
        consume_plaintext: impl FnOnce(&[u8]) -> usize,
    ) -> io::Result<usize> {
        match &mut self.0 {
            Protocol::Tls(opener) => opener.read_with(read_ciphertext, consume_plaintext),
            Protocol::Legacy(opener) => {
                let consumed_len = consume_plaintext(opener.fill(read_ciphertext)?);
                opener.consume(consumed_len);
                Ok(consumed_len)
            }
        }
    }

    /// Like [`Opener::read_with`], but copies the plaintext to `buf`.
    pub fn read(
        &mut self,
        buf: &mut [u8],
        read_ciphertext: impl FnMut(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        self.read_with(read_ciphertext, |plaintext| {
            let copy_len = plaintext.len().min(buf.len());
            buf[..copy_len].copy_from_slice(&plaintext[..copy_len]);
            copy_len
        })
    }
}
