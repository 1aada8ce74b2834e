//! Reads S3's XML responses with `quick-xml`.
//!
//! The lookup functions ignore malformed text after the element that they find. This is needed
//! because error bodies may be truncated or come from a proxy. Only [`has_complete_root`] requires
//! a complete document.

use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;
use std::borrow::Cow;

pub use quick_xml::escape::escape;

/// Returns the raw content of each element with this name, at any depth. Skips self-closing
/// elements such as `<a/>`.
pub fn element_contents<'a>(xml: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    elements_with_any_name(xml, [name]).map(|(_, content)| content)
}

/// Like [`element_contents`], but matches any of several names. Returns the name and content of
/// each element, in document order.
pub fn elements_with_any_name<'a, const N: usize>(
    xml: &'a str,
    names: [&'a str; N],
) -> impl Iterator<Item = (&'a str, &'a str)> {
    // Strip any byte order mark. The XML reader skips it without counting its bytes, so the
    // reader's offsets would not match `xml`.
    let xml = xml.trim_start_matches('\u{feff}');
    let mut reader = Reader::from_str(xml);
    let config = reader.config_mut();
    (
        config.check_end_names,
        config.allow_unmatched_ends,
        config.allow_dangling_amp,
    ) = (false, true, true);
    std::iter::from_fn(move || {
        loop {
            match reader.read_event().ok()? {
                Event::Start(tag) => {
                    let matches_tag = |name: &&str| tag.local_name().as_ref() == name.as_bytes();
                    let Some(name) = names.into_iter().find(matches_tag) else {
                        continue;
                    };
                    let content_span = reader.read_to_end(tag.name()).ok()?;
                    return Some((
                        name,
                        xml.get(content_span.start as usize..content_span.end as usize)?,
                    ));
                }
                Event::Eof => return None,
                _ => {}
            }
        }
    })
}

/// Returns the unescaped text of the first element with this name.
pub fn element_text(xml: &str, name: &str) -> Option<String> {
    let text = element_contents(xml, name).next()?;
    Some(unescape(text).map_or_else(|_| text.to_owned(), Cow::into_owned))
}

/// Returns whether the document's root element has this name, is well-formed and is complete.
pub fn has_complete_root(xml: &str, name: &str) -> bool {
    let mut reader = Reader::from_str(xml);
    reader.config_mut().expand_empty_elements = true;
    loop {
        match reader.read_event() {
            Ok(Event::Start(tag)) if tag.local_name().as_ref() == name.as_bytes() => {
                return reader.read_to_end(tag.name()).is_ok();
            }
            Ok(Event::Start(_) | Event::Eof) | Err(_) => return false,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_whitespace_and_resolves_character_references() {
        let xml = "\u{feff}<?xml version=\"1.0\"?><E><!-- <M>no</M> --><M a=\"b\"> &#34;ä&#x22; \
             </M><Cut>x";
        assert_eq!(element_text(xml, "M").as_deref(), Some(" \"ä\" "));
        assert_eq!(element_text(xml, "Cut"), None);
        assert_eq!(
            element_text("<html><hr></p>a & b<M>c & d</M>", "M").as_deref(),
            Some("c & d")
        );
    }
}
