//! Decodes text files that users have edited. Windows editors may add a byte-order mark or save the
//! file as UTF-16, and both are accepted.

use std::io;

/// Decodes UTF-8 or UTF-16 text and removes the byte-order mark.
///
/// # Errors
/// Returns `InvalidData` if the bytes are neither UTF-8 nor UTF-16 with a byte-order mark.
pub fn decode_text(bytes: Vec<u8>) -> io::Result<String> {
    let utf16 = |of: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes
            .chunks_exact(2)
            .map(|pair| of([pair[0], pair[1]]))
            .collect();
        String::from_utf16(&units).ok()
    };
    let text = match bytes[..] {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8(bytes).ok(),
    };
    let text = text.ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "the file is not valid UTF-8; save it with UTF-8 encoding",
        )
    })?;

    Ok(text
        .strip_prefix('\u{feff}')
        .map(str::to_owned)
        .unwrap_or(text))
}

/// Converts a PEM file to UTF-8 like [`decode_text`]. Undecodable input is returned unchanged,
/// because comments in a PEM file can use any encoding.
pub fn decode_pem(bytes: Vec<u8>) -> Vec<u8> {
    decode_text(bytes.clone()).map_or(bytes, String::into_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_with_bom_decode_to_the_same_text() {
        let utf16 = |bytes: fn(u16) -> [u8; 2]| {
            "\u{feff}Grüße"
                .encode_utf16()
                .flat_map(bytes)
                .collect::<Vec<u8>>()
        };
        for bytes in [
            "Grüße".into(),
            "\u{feff}Grüße".into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(decode_text(bytes).expect("text"), "Grüße");
        }

        let latin = b"Gr\xfc\xdfe".to_vec();
        assert_eq!(decode_pem(latin.clone()), latin);
        assert!(decode_text(latin).is_err());
    }
}
