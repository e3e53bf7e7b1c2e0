//! Decodes a file into UTF-8.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding};

use tallykeep_primitives::codec::invalid_data;

/// The first bytes of an xlsx or ods file, and of an xls file.
const WORKBOOKS: [&[u8]; 2] = [b"PK\x03\x04", b"\xd0\xcf\x11\xe0"];

/// Parses the value of `--encoding`.
pub(super) fn parse_encoding(label: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(label.as_bytes())
        .ok_or("expected an encoding such as windows-1252, shift_jis or utf-16le")
}

/// Returns the text of `input`, which is in `encoding` unless it has a byte order mark.
///
/// # Errors
/// If the file is a workbook. Reading fails at the first byte that is not text.
pub(super) fn decode(input: impl Read, encoding: &'static Encoding) -> io::Result<impl BufRead> {
    let mut input = BufReader::new(input);
    let beginning = input.fill_buf()?;
    if WORKBOOKS.iter().any(|signature| beginning.starts_with(signature)) {
        return Err(invalid_data(
            "this is a workbook, such as xlsx, or a zip file: save it as CSV",
        ));
    }
    let decoder = encoding.new_decoder();
    Ok(BufReader::new(TextReader { input, decoder, line: 1, is_finished: false }))
}

/// A decoding reader. Unlike that of `encoding_rs_io`, it fails instead of replacing invalid bytes.
struct TextReader<R> {
    input: R,
    decoder: Decoder,
    line: usize,
    is_finished: bool,
}

impl<R: BufRead> Read for TextReader<R> {
    fn read(&mut self, text: &mut [u8]) -> io::Result<usize> {
        while !self.is_finished {
            let bytes = self.input.fill_buf()?;
            self.is_finished = bytes.is_empty();
            let (result, read, written) =
                self.decoder.decode_to_utf8_without_replacement(bytes, text, self.is_finished);
            self.input.consume(read);
            // UTF-16 without a byte order mark can be valid UTF-8, with a NUL in each character of its first line.
            let is_wide = self.line == 1 && text[..written.min(2)].contains(&0);
            if !is_wide {
                self.line += text[..written].iter().filter(|byte| **byte == b'\n').count();
            }
            if is_wide || matches!(result, DecoderResult::Malformed(..)) {
                return Err(invalid_data(format!(
                    "line {} is not {} text: name the file's encoding, such as --encoding windows-1252 \
                     or --encoding utf-16le",
                    self.line,
                    self.decoder.encoding().name()
                )));
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}
