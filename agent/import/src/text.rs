//! Decodes a file in the encodings that editors and spreadsheets use.

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

pub(super) struct Decoded {
    /// The decoded text, with all line endings converted to `\n`.
    pub text: String,
    /// True if the file is not Unicode, so that its code page had to be assumed.
    pub is_guessed: bool,
}

pub(super) fn decode(bytes: &[u8]) -> Result<Decoded, String> {
    // These are the signatures of ZIP (.xlsx, .ods, .numbers) and of compound files (.xls).
    if bytes.starts_with(b"PK\x03\x04") || bytes.starts_with(b"\xd0\xcf\x11\xe0") {
        return Err(
            "this is a spreadsheet workbook or an archive; save the sheet as CSV and import that"
                .to_owned(),
        );
    }

    let (encoding, mark_length) = Encoding::for_bom(bytes).unwrap_or_else(|| (detect(bytes), 0));
    let (text, has_errors) = encoding.decode_without_bom_handling(&bytes[mark_length..]);
    // DOS programs end a file with Ctrl-Z, and some exports are padded with zeros.
    let text = text.trim_end_matches(['\u{1a}', '\0']);
    if has_errors || text.contains('\0') {
        return Err("cannot read the file as text; save it with UTF-8 encoding".to_owned());
    }

    // Concatenated files have byte-order marks in the middle.
    let text = text
        .replace("\r\r\n", "\n")
        .replace("\r\n", "\n")
        .replace('\r', "\n")
        .replace('\u{feff}', "");
    Ok(Decoded {
        text,
        is_guessed: encoding == WINDOWS_1252,
    })
}

/// Detects the encoding of a file that has no byte-order mark.
fn detect(bytes: &[u8]) -> &'static Encoding {
    // URLs are ASCII, so in UTF-16 every second byte of them is zero.
    let mostly_zero = |offset| {
        bytes
            .iter()
            .skip(offset)
            .step_by(2)
            .filter(|byte| **byte == 0)
            .count()
            * 4
            > bytes.len()
    };
    match () {
        () if mostly_zero(1) => UTF_16LE,
        () if mostly_zero(0) => UTF_16BE,
        () if std::str::from_utf8(bytes).is_ok() => UTF_8,
        () => WINDOWS_1252,
    }
}
