//! Parses the client's W3C Trace Context header, `traceparent`.

use std::str;

pub const TRACEPARENT_HEADER: &str = "traceparent";

/// The client's trace context.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TraceParent {
    pub trace_id: u128,
    /// The ID of the client's span.
    pub span_id: u64,
    /// Whether the client is recording a trace of this request.
    pub is_sampled: bool,
}

impl TraceParent {
    /// Parses `VERSION-TRACE-SPAN-FLAGS` in lower-case hexadecimal. Later versions of the header
    /// format may append further fields.
    pub fn parse(header_value: &[u8]) -> Option<Self> {
        let header_value = str::from_utf8(header_value).ok()?;
        let mut fields = header_value.split('-');
        let mut next_hex_field = |digit_count: usize| {
            let field = fields.next().filter(|part| part.len() == digit_count)?;
            let is_lowercase_hex_digit =
                |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
            field
                .bytes()
                .all(is_lowercase_hex_digit)
                .then(|| u128::from_str_radix(field, 16).ok())
                .flatten()
        };
        let version = next_hex_field(2)?;
        let trace_id = next_hex_field(32)?;
        let span_id = next_hex_field(16)?;
        let flags = next_hex_field(2)?;
        let is_valid = version != 0xff
            && trace_id != 0
            && span_id != 0
            && (version > 0 || fields.next().is_none());
        is_valid.then_some(Self {
            trace_id,
            span_id: span_id as u64,
            is_sampled: flags & 1 == 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_traceparent_headers_parse() {
        let valid_header = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let parent = TraceParent::parse(valid_header.as_bytes()).unwrap();
        assert_eq!(
            (parent.trace_id, parent.span_id),
            (
                0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736,
                0xf0_67aa_0ba9_02b7
            )
        );
        assert!(parent.is_sampled);
        assert!(
            !TraceParent::parse(valid_header.replace("-01", "-00").as_bytes())
                .unwrap()
                .is_sampled
        );
        assert!(
            TraceParent::parse(
                valid_header
                    .replacen("00-", "cc-", 1)
                    .replace("-01", "-01-more")
                    .as_bytes()
            )
            .is_some()
        );
        for invalid_header in [
            "",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-+bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more",
        ] {
            assert_eq!(
                TraceParent::parse(invalid_header.as_bytes()),
                None,
                "{invalid_header}"
            );
        }
    }
}
