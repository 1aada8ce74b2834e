//! Decodes the `aws-chunked` framing of request bodies, signed or unsigned, with trailers.
//!
//! The input arrives in HTTP body frames, whose boundaries are unrelated to those of the chunks.
//! The decoder never copies data or waits for a whole chunk, so its memory use is independent of
//! chunk size. A signed chunk's data is passed on before its signature is verified at the end of
//! the chunk. The caller must therefore not commit any data before [`DecodeStep::End`].

use super::chunk_signer::{ChunkVerifier, WrongSignature};
use bytes::{Buf as _, Bytes};
use thiserror::Error;

const CHUNK_HEADER_BYTES_MAX: usize = 256;
/// Maximum total size of the trailers.
const TRAILER_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FramingError {
    #[error("invalid aws-chunked body: {0}")]
    Malformed(&'static str),
    #[error(
        "the signature of an aws-chunked body's chunk or trailer does not match the computed \
         signature"
    )]
    WrongSignature,
    #[error("the aws-chunked body ends before its last chunk")]
    Truncated,
}

impl From<WrongSignature> for FramingError {
    fn from(_: WrongSignature) -> Self {
        Self::WrongSignature
    }
}

/// What the caller must do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DecodeStep {
    /// Supply the next HTTP body frame, or call `finish` if the body has ended.
    NeedInput,
    /// This many bytes at the front of the frame are object data. The caller must split them off
    /// and pass them to [`AwsChunkedDecoder::consume_data`].
    Data(usize),
    /// The body is complete and valid.
    End,
}

enum DecoderState {
    /// Reading a chunk header line.
    ChunkHeader(Vec<u8>),
    /// Reading chunk data, with this many bytes left.
    Data(u64),
    /// Reading the CRLF after the data, with this many bytes left.
    DataCrlf(u8),
    /// Collecting the bytes that follow the final, empty chunk.
    Trailers(Vec<u8>),
    End,
}

/// A streaming `aws-chunked` decoder.
pub struct AwsChunkedDecoder {
    state: DecoderState,
    verifier: Option<ChunkVerifier>,
    trailers: Vec<(String, String)>,
    expects_trailers: bool,
}

impl AwsChunkedDecoder {
    /// Chunks are unsigned if `verifier` is `None`. If `expects_trailers` is set, signed chunks
    /// must be followed by signed trailers.
    pub fn new(verifier: Option<ChunkVerifier>, expects_trailers: bool) -> Self {
        Self {
            state: DecoderState::ChunkHeader(Vec::new()),
            verifier,
            trailers: Vec::new(),
            expects_trailers,
        }
    }

    /// Removes `aws-chunked` framing bytes from the front of `frame`, an HTTP body frame. Returns
    /// what the caller must do next.
    pub fn step(&mut self, frame: &mut Bytes) -> Result<DecodeStep, FramingError> {
        loop {
            match &mut self.state {
                DecoderState::ChunkHeader(line) => {
                    if !take_header_line(frame, line)? {
                        return Ok(DecodeStep::NeedInput);
                    }
                    let line = std::mem::take(line);
                    self.start_chunk(&line)?;
                }
                DecoderState::Data(remaining_bytes) => {
                    let available_bytes = usize::try_from(*remaining_bytes)
                        .unwrap_or(usize::MAX)
                        .min(frame.len());
                    return Ok(if available_bytes == 0 {
                        DecodeStep::NeedInput
                    } else {
                        DecodeStep::Data(available_bytes)
                    });
                }
                DecoderState::DataCrlf(remaining_bytes) => {
                    let Some(&byte) = frame.first() else {
                        return Ok(DecodeStep::NeedInput);
                    };
                    if byte != if *remaining_bytes == 2 { b'\r' } else { b'\n' } {
                        return Err(FramingError::Malformed(
                            "a chunk's data is not followed by CRLF",
                        ));
                    }
                    frame.advance(1);
                    *remaining_bytes -= 1;
                    if *remaining_bytes == 0 {
                        self.state = DecoderState::ChunkHeader(Vec::new());
                    }
                }
                DecoderState::Trailers(trailer_bytes) => {
                    if trailer_bytes.len() + frame.len() > TRAILER_BYTES_MAX {
                        return Err(FramingError::Malformed("the trailers are too long"));
                    }
                    trailer_bytes.extend_from_slice(frame);
                    frame.clear();
                    return Ok(DecodeStep::NeedInput);
                }
                DecoderState::End => return Ok(DecodeStep::End),
            }
        }
    }

    /// Advances the decoder past `data`, which the caller took from a frame after
    /// [`DecodeStep::Data`]. Verifies the chunk's signature if `data` completes the chunk.
    pub fn consume_data(&mut self, data: &[u8]) -> Result<(), FramingError> {
        let DecoderState::Data(remaining_bytes) = &mut self.state else {
            return Err(FramingError::Malformed("data was received outside a chunk"));
        };
        if let Some(verifier) = &mut self.verifier {
            verifier.update(data);
        }
        *remaining_bytes = remaining_bytes.saturating_sub(data.len() as u64);
        if *remaining_bytes == 0 {
            self.end_chunk()?;
            self.state = DecoderState::DataCrlf(2);
        }
        Ok(())
    }

    /// Signals the end of input, and verifies the trailers.
    pub fn finish(&mut self) -> Result<(), FramingError> {
        match std::mem::replace(&mut self.state, DecoderState::End) {
            DecoderState::Trailers(trailer_bytes) => self.parse_and_verify_trailers(&trailer_bytes),
            DecoderState::End => Ok(()),
            _ => Err(FramingError::Truncated),
        }
    }

    /// Returns the trailers, with lower-case names. Valid after `finish`.
    pub fn trailers(&self) -> &[(String, String)] {
        &self.trailers
    }

    fn start_chunk(&mut self, header_line: &[u8]) -> Result<(), FramingError> {
        let invalid_size_error = FramingError::Malformed("a chunk's size is not hexadecimal");
        let text = std::str::from_utf8(header_line).map_err(|_| invalid_size_error.clone())?;
        let (size_text, extension) = text
            .split_once(';')
            .map_or((text, None), |(size, rest)| (size, Some(rest)));
        let is_hex = !size_text.is_empty()
            && size_text.len() <= 16
            && size_text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let size = u64::from_str_radix(size_text, 16)
            .ok()
            .filter(|_| is_hex)
            .ok_or(invalid_size_error)?;
        if let Some(verifier) = &mut self.verifier {
            let signature =
                extension.and_then(|extension| extension.strip_prefix("chunk-signature="));
            verifier
                .start_chunk(signature.ok_or(FramingError::Malformed("a chunk has no signature"))?);
        }
        if size > 0 {
            self.state = DecoderState::Data(size);
        } else {
            self.end_chunk()?;
            self.state = DecoderState::Trailers(Vec::new());
        }
        Ok(())
    }

    fn end_chunk(&mut self) -> Result<(), FramingError> {
        if let Some(verifier) = &mut self.verifier {
            verifier.end_chunk()?;
        }
        Ok(())
    }

    fn parse_and_verify_trailers(&mut self, trailer_bytes: &[u8]) -> Result<(), FramingError> {
        let text = std::str::from_utf8(trailer_bytes)
            .map_err(|_| FramingError::Malformed("the trailers are not UTF-8"))?;
        let mut trailer_signature = None;
        for line in text
            .split('\n')
            .map(str::trim)
            .filter(|line| !line.is_empty())
        {
            let (name, value) = line
                .split_once(':')
                .ok_or(FramingError::Malformed("a trailer has no colon"))?;
            let name = name.trim().to_ascii_lowercase();
            let value = value.trim().to_owned();
            if name == "x-amz-trailer-signature" {
                trailer_signature = Some(value);
            } else {
                self.trailers.push((name, value));
            }
        }
        self.trailers.sort();
        match (&self.verifier, trailer_signature) {
            (Some(verifier), Some(trailer_signature)) => {
                Ok(verifier.verify_trailers(&self.trailers, &trailer_signature)?)
            }
            (Some(_), None) if self.expects_trailers => Err(FramingError::WrongSignature),
            (Some(_), None) if !self.trailers.is_empty() => Err(FramingError::WrongSignature),
            _ => Ok(()),
        }
    }
}

/// Moves bytes from `frame` to `line`, up to the next CRLF, and drops the CRLF. Returns whether the
/// line is complete.
fn take_header_line(frame: &mut Bytes, line: &mut Vec<u8>) -> Result<bool, FramingError> {
    let newline_index = frame.iter().position(|&byte| byte == b'\n');
    let fragment = frame.split_to(newline_index.map_or(frame.len(), |index| index + 1));
    if line.len() + fragment.len() > CHUNK_HEADER_BYTES_MAX {
        return Err(FramingError::Malformed("a chunk header is too long"));
    }
    line.extend_from_slice(&fragment);
    if newline_index.is_none() {
        return Ok(false);
    }
    line.pop();
    if line.pop() != Some(b'\r') {
        return Err(FramingError::Malformed(
            "a chunk header does not end with CRLF",
        ));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tenfour_types::sigv4::sha256_hex;

    /// Decodes `body`, split into frames at `split_points`, and returns the data and trailers.
    #[allow(
        clippy::type_complexity,
        reason = "the tuple of data and trailers is used only here"
    )]
    fn decode(
        mut decoder: AwsChunkedDecoder,
        body: &[u8],
        split_points: &[usize],
    ) -> Result<(Vec<u8>, Vec<(String, String)>), FramingError> {
        let mut data = Vec::new();
        let mut split_points: Vec<usize> = split_points
            .iter()
            .map(|split_point| split_point % (body.len() + 1))
            .collect();
        split_points.extend([0, body.len()]);
        split_points.sort_unstable();
        for bounds in split_points.windows(2) {
            let mut frame = Bytes::copy_from_slice(&body[bounds[0]..bounds[1]]);
            while let DecodeStep::Data(available_bytes) = decoder.step(&mut frame)? {
                let data_fragment = frame.split_to(available_bytes);
                data.extend_from_slice(&data_fragment);
                decoder.consume_data(&data_fragment)?;
            }
        }
        decoder.finish()?;
        Ok((data, decoder.trailers().to_vec()))
    }

    /// Returns the verifier and body of the example in the S3 documentation. The body has two data
    /// chunks, of 65,536 and 1,024 bytes, filled with 'a'.
    fn aws_example() -> (ChunkVerifier, Vec<u8>) {
        let verifier = ChunkVerifier::new(
            "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
            "20130524T000000Z",
            "20130524/us-east-1/s3/aws4_request",
            "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9",
        );
        let mut body = Vec::new();
        for (size, signature) in [
            (
                65536,
                "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
            ),
            (
                1024,
                "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
            ),
            (
                0,
                "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
            ),
        ] {
            body.extend(format!("{size:x};chunk-signature={signature}\r\n").bytes());
            body.extend(std::iter::repeat_n(b'a', size));
            body.extend(b"\r\n");
        }
        (verifier, body)
    }

    #[test]
    fn aws_example_signed_chunks_are_verified() {
        let (verifier, body) = aws_example();
        let (data, trailers) = decode(
            AwsChunkedDecoder::new(Some(verifier), false),
            &body,
            &[5, 70_000, 66_000],
        )
        .unwrap();
        assert_eq!(data, vec![b'a'; 66_560]);
        assert!(trailers.is_empty());
    }

    #[test]
    fn changed_byte_is_detected() {
        let (_, body) = aws_example();
        for offset in [100, 65_536 + 150, body.len() - 10] {
            let (verifier, mut body) = aws_example();
            body[offset] ^= 1;
            assert!(
                decode(AwsChunkedDecoder::new(Some(verifier), false), &body, &[]).is_err(),
                "{offset}"
            );
        }
    }

    #[test]
    fn missing_signature_or_final_chunk_is_detected() {
        let (verifier, body) = aws_example();
        let truncated_result = decode(
            AwsChunkedDecoder::new(Some(verifier), false),
            &body[..body.len() - 90],
            &[],
        );
        assert_eq!(truncated_result, Err(FramingError::Truncated));
        let (verifier, _) = aws_example();
        let unsigned_result = decode(
            AwsChunkedDecoder::new(Some(verifier), false),
            b"3\r\nabc\r\n0\r\n\r\n",
            &[],
        );
        assert_eq!(
            unsigned_result,
            Err(FramingError::Malformed("a chunk has no signature"))
        );
        let (verifier, body) = aws_example();
        assert_eq!(
            decode(AwsChunkedDecoder::new(Some(verifier), true), &body, &[]),
            Err(FramingError::WrongSignature)
        );
    }

    #[test]
    fn signed_trailers_are_verified() {
        let secret = "secret";
        let date = "20261123T000000Z";
        let scope = "20261123/r/s3/aws4_request";
        let build_body = |should_tamper: bool| {
            let verifier = ChunkVerifier::new(secret, date, scope, "00");
            let sign = |text: String| hex::encode(verifier.key().sign(text.as_bytes()));
            let empty_hash = sha256_hex(b"");
            let sign_chunk = |previous_signature: &str, data: &[u8]| {
                sign(format!(
                    "AWS4-HMAC-SHA256-PAYLOAD\n{date}\n{scope}\n{previous_signature}\n{empty_hash}\n{}",
                    sha256_hex(data)
                ))
            };
            let first_signature = sign_chunk("00", b"abc");
            let last_signature = sign_chunk(&first_signature, b"");
            let trailer_signature = sign(format!(
                "AWS4-HMAC-SHA256-TRAILER\n{date}\n{scope}\n{last_signature}\n{}",
                sha256_hex(b"x-amz-checksum-crc32:NSRBwg==\n")
            ));
            let crc32_base64 = if should_tamper {
                "AAAAAA=="
            } else {
                "NSRBwg=="
            };
            format!(
                "3;chunk-signature={first_signature}\r\nabc\r\n0;chunk-signature={last_signature}\r\nx-amz-checksum-crc32:{crc32_base64}\r\nx-amz-trailer-signature:{trailer_signature}\r\n\r\n"
            )
        };
        let new_decoder =
            || AwsChunkedDecoder::new(Some(ChunkVerifier::new(secret, date, scope, "00")), true);
        let (data, trailers) = decode(new_decoder(), build_body(false).as_bytes(), &[]).unwrap();
        assert_eq!(data, b"abc");
        assert_eq!(
            trailers,
            [("x-amz-checksum-crc32".to_owned(), "NSRBwg==".to_owned())]
        );
        assert_eq!(
            decode(new_decoder(), build_body(true).as_bytes(), &[]),
            Err(FramingError::WrongSignature)
        );
    }

    proptest! {
        #[test]
        fn unsigned_chunks_decode_for_any_frame_split(chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..300), 0..5), split_points in proptest::collection::vec(any::<usize>(), 0..12)) {
            let mut body = Vec::new();
            for chunk in &chunks {
                body.extend(format!("{:X}\r\n", chunk.len()).bytes());
                body.extend(chunk);
                body.extend(b"\r\n");
            }
            body.extend(b"0\r\nX-Amz-Checksum-Crc32: AAAAAA==\r\n\r\n");
            let (data, trailers) = decode(AwsChunkedDecoder::new(None, true), &body, &split_points).unwrap();
            prop_assert_eq!(data, chunks.concat());
            prop_assert_eq!(trailers, vec![("x-amz-checksum-crc32".to_owned(), "AAAAAA==".to_owned())]);
        }

        #[test]
        fn decoder_never_panics_or_loops(body in proptest::collection::vec(any::<u8>(), 0..400), split_points in proptest::collection::vec(any::<usize>(), 0..5)) {
            let _ = decode(AwsChunkedDecoder::new(None, false), &body, &split_points);
        }
    }

    #[test]
    fn invalid_headers_fail_and_huge_chunks_stream() {
        let oversized_header = b"FFFFFFFFFFFFFFFFF\r\n";
        assert!(decode(AwsChunkedDecoder::new(None, false), oversized_header, &[]).is_err());
        assert!(
            decode(
                AwsChunkedDecoder::new(None, false),
                b"+5\r\nabcde\r\n0\r\n\r\n",
                &[]
            )
            .is_err()
        );
        assert!(decode(AwsChunkedDecoder::new(None, false), &[b'0'; 1000], &[]).is_err());
        let mut decoder = AwsChunkedDecoder::new(None, false);
        let mut frame = Bytes::from_static(b"7FFFFFFFFFFFFFFF\r\nabc");
        assert_eq!(decoder.step(&mut frame), Ok(DecodeStep::Data(3)));
    }
}
