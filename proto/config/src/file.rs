//! Reads configuration files, and recognises ones that were only partly written.

use super::node::{DOCUMENT_BYTES_MAX, Node};
use anyhow::{Context, ensure};
use model::env::Fs;
use std::{io::Read as _, path::Path};

/// Reads a text file of at most [`DOCUMENT_BYTES_MAX`], in UTF-8 or, with a byte order mark, UTF-16.
pub fn read(fs: &dyn Fs, path: &Path) -> anyhow::Result<String> {
    ensure!(!is_document(path), "expected a path, not the content of a file");
    let read = || {
        let size = fs.size(path)?;
        check_size(size)?;
        // Pipes and devices report no size and may never end.
        match size == 0 && path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            true => read_stream(path),
            false => decode_text(&fs.read(path)?),
        }
    };
    read().with_context(|| format!("read {}", path.display()))
}

/// Like [`read`], directly from the operating system.
pub fn read_stream(path: &Path) -> anyhow::Result<String> {
    #[expect(
        clippy::disallowed_methods,
        reason = "Fs has no bounded read, and settings are read before it exists"
    )]
    let file = std::fs::File::open(path)?;
    let mut bytes = Vec::new();
    file.take(DOCUMENT_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    check_size(bytes.len() as u64)?;
    decode_text(&bytes)
}

/// Whether `path` looks like file content, such as a document or private key, given by mistake in place of a file name.
/// Errors must not quote such a path.
pub fn is_document(path: &Path) -> bool {
    let text = path.to_string_lossy();
    (text.contains('\n') || text.starts_with('{') && text.contains(':')) && !path.exists()
}

fn check_size(bytes: u64) -> anyhow::Result<()> {
    ensure!(
        bytes <= DOCUMENT_BYTES_MAX as u64,
        "file exceeds the limit of {DOCUMENT_BYTES_MAX} bytes"
    );
    Ok(())
}

/// Decodes UTF-8 or, with a byte order mark, UTF-16.
pub fn decode_text(bytes: &[u8]) -> anyhow::Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
        text.ok()
            .filter(|_| rest.is_empty())
            .context("text is not valid UTF-16")
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => Ok(str::from_utf8(rest).context("text is not UTF-8")?.to_owned()),
    }
}

/// Fails if `new` looks like an interrupted rewrite of `old`. Truncated YAML is often still valid: `max: 5000` becomes
/// `max: 5`. A cut after a complete entry cannot be told from a deliberate deletion, and passes.
pub fn check_complete(old: &str, new: &str) -> anyhow::Result<()> {
    let is_blank = |text| Node::parse(text).is_ok_and(|root| root.is_blank());
    ensure!(
        !is_blank(new) || is_blank(old),
        "the file is empty; write {{}} or [] to remove all entries"
    );
    let Some(lost) = old.strip_prefix(new).filter(|lost| !lost.trim().is_empty()) else {
        return Ok(());
    };
    ensure!(
        !new.trim_end().ends_with(':') || is_blank(lost),
        "the file looks truncated after a key; write {{}} or [] for an empty section"
    );
    ensure!(
        new.is_empty() || new.ends_with('\n') || lost.starts_with(['\r', '\n']) || !lost.contains('\n'),
        "the file looks truncated within a line; end it with a newline if it is complete"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_file_is_accepted_only_if_cut_between_entries() {
        let old = "# limits\ntenants:\n  a: 5000\n  b: 7000\n";
        for new in (0..=old.len()).map(|end| &old[..end]) {
            let complete = new.trim_end_matches('\n').ends_with("000");
            assert_eq!(check_complete(old, new).is_ok(), complete, "{new:?}");
        }
        check_complete(old, "{}").unwrap();
        check_complete("", "# still empty\n").unwrap();
    }

    #[test]
    fn byte_order_marks_select_the_encoding() {
        for bytes in [&b"a"[..], b"\xef\xbb\xbfa", b"\xff\xfea\0", b"\xfe\xff\0a"] {
            assert_eq!(decode_text(bytes).unwrap(), "a");
        }
        assert!(decode_text(b"\xff\xfea").is_err() && decode_text(b"\xe9").is_err());
    }
}
