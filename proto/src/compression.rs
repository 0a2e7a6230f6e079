//! Size-limited decompression of request bodies into a reusable buffer.
//!
//! The receiver uses it for every remote write request. Memory is bounded by the caller's limit regardless of the
//! input: a declared length is checked before allocating, and for formats without one the buffer grows in steps up to
//! the limit.

use crate::snappy;
use flate2::read::MultiGzDecoder;
use std::{fmt, io::Read};
use zstd::zstd_safe;

/// The default size limit of a request body, both compressed and decompressed. Prometheus has the same limit.
pub const BODY_BYTES_MAX_DEFAULT: usize = 32 << 20;

/// Initial buffer size for formats that do not declare their length.
const GROWTH_START_BYTES: usize = 64 << 10;

/// The first chunk of the snappy *framed* format, which senders confuse with the block format.
const SNAPPY_FRAMED_MAGIC: &[u8] = b"\xff\x06\x00\x00sNaPpY";
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";
/// A skippable frame, which may precede a zstd frame, starts with a byte from 0x50 to 0x5f followed by these bytes.
const ZSTD_SKIPPABLE_MAGIC_TAIL: &[u8] = b"\x2a\x4d\x18";
/// The zstd error code for a too small output buffer: the negated `ZSTD_error_dstSize_tooSmall`, which is documented as
/// stable.
const ZSTD_OUTPUT_TOO_SMALL: usize = 0usize.wrapping_sub(70);

/// A content encoding of remote write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Encoding {
    /// The snappy block format, which the specifications require.
    Snappy,
    /// Zstandard, as sent by vmagent, Vector and Fluent Bit.
    Zstd,
    /// Gzip, as sent by Vector and Fluent Bit.
    Gzip,
    /// Not compressed.
    Identity,
    /// The request has no `Content-Encoding` header. The body is decoded as snappy if it is valid snappy, and is
    /// otherwise treated as uncompressed.
    Unstated,
}

impl Encoding {
    /// Parses a `Content-Encoding` header. Returns `None` for an unsupported encoding.
    pub fn from_header(header: Option<&str>) -> Option<Self> {
        let Some(header) = header.map(str::trim).filter(|header| !header.is_empty()) else {
            return Some(Encoding::Unstated);
        };
        [Encoding::Snappy, Encoding::Zstd, Encoding::Gzip, Encoding::Identity]
            .into_iter()
            .find(|encoding| header.eq_ignore_ascii_case(encoding.as_str()))
    }

    /// The name in headers.
    pub const fn as_str(self) -> &'static str {
        match self {
            Encoding::Snappy => "snappy",
            Encoding::Zstd => "zstd",
            Encoding::Gzip => "gzip",
            Encoding::Identity => "identity",
            Encoding::Unstated => "unstated",
        }
    }
}

impl fmt::Display for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Why a body could not be decompressed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CompressionError {
    /// The declared or actual decompressed size exceeds the limit.
    #[error("the decompressed body exceeds the limit of {limit} bytes{}", declared_text(.declared))]
    TooLarge {
        /// The limit in bytes.
        limit: usize,
        /// The size that the body declares, if any.
        declared: Option<u64>,
    },
    /// The body is not valid in its encoding.
    #[error("the body is not valid {encoding} data: {detail}")]
    Corrupt {
        /// The expected encoding.
        encoding: Encoding,
        /// The decoder's error message.
        detail: String,
    },
    /// The body is in the framed snappy format.
    #[error("the body is in the snappy framed format; remote write uses the snappy block format, without frames")]
    SnappyFramed,
    /// The body lacks the magic bytes of its encoding, which suggests a wrong header rather than corruption.
    #[error("the Content-Encoding header says {0}, but the body is not {0} data")]
    WrongEncoding(Encoding),
}

fn declared_text(declared: &Option<u64>) -> String {
    declared
        .map(|bytes| format!(": it declares {bytes}"))
        .unwrap_or_default()
}

/// A decompressor that reuses its output buffer between bodies.
#[derive(Default)]
pub struct Decompressor {
    /// The output buffer. Its length only grows, which avoids zeroing it for each body.
    buffer: Vec<u8>,
    snappy: snap::raw::Decoder,
    zstd: Option<zstd_safe::DCtx<'static>>,
}

impl Decompressor {
    /// Decompresses `body` to at most `limit` bytes.
    pub fn decompress<'a>(
        &'a mut self,
        encoding: Encoding,
        body: &'a [u8],
        limit: usize,
    ) -> Result<&'a [u8], CompressionError> {
        match encoding {
            Encoding::Identity => check_limit(body, limit),
            Encoding::Snappy => {
                let len = self.snappy(body, limit)?;
                Ok(&self.buffer[..len])
            }
            Encoding::Unstated => match self.snappy(body, limit) {
                Ok(len) => Ok(&self.buffer[..len]),
                // These errors show that the body is snappy, so do not retry it as uncompressed. An uncompressed
                // request cannot cause `TooLarge`, because its leading protobuf tag reads as a very small snappy
                // length.
                Err(error @ (CompressionError::SnappyFramed | CompressionError::TooLarge { .. })) => Err(error),
                Err(_) => check_limit(body, limit),
            },
            Encoding::Gzip => {
                let len = self.gzip(body, limit)?;
                Ok(&self.buffer[..len])
            }
            Encoding::Zstd => {
                let len = self.zstd(body, limit)?;
                Ok(&self.buffer[..len])
            }
        }
    }

    /// Like [`Self::decompress`], but calls `reserve` with the size of the output before it is allocated: first with
    /// `expected`, and again whenever a body that does not declare its whole length needs more.
    pub fn decompress_reserving<'a, E: From<CompressionError>>(
        &'a mut self,
        encoding: Encoding,
        body: &'a [u8],
        (expected, limit): (usize, usize),
        mut reserve: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<&'a [u8], E> {
        let mut output_max = expected.min(limit);
        reserve(output_max)?;
        loop {
            let decoded = match encoding {
                Encoding::Gzip => self.gzip(body, output_max),
                Encoding::Zstd => self.zstd(body, output_max),
                _ => return Ok(self.decompress(encoding, body, limit)?),
            };
            match decoded {
                Err(CompressionError::TooLarge { .. }) if output_max < limit => {
                    output_max = output_max.max(256).saturating_mul(4).min(limit);
                    // Free the buffer first. Growing it would keep the old and new allocation alive during the copy.
                    self.buffer = Vec::new();
                    reserve(output_max)?;
                    self.buffer = vec![0; output_max + 1];
                }
                decoded => return Ok(&self.buffer[..decoded?]),
            }
        }
    }

    /// Returns the decompressed size that `body` declares, if it declares one.
    pub fn declared_len(encoding: Encoding, body: &[u8]) -> Option<u64> {
        match encoding {
            Encoding::Identity => Some(body.len() as u64),
            Encoding::Snappy | Encoding::Unstated => snap::raw::decompress_len(body).ok().map(|len| len as u64),
            Encoding::Zstd => zstd_safe::get_frame_content_size(body).ok().flatten(),
            Encoding::Gzip => None,
        }
    }

    /// Returns the number of bytes retained for the next body.
    pub fn retained_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    fn snappy(&mut self, body: &[u8], limit: usize) -> Result<usize, CompressionError> {
        if body.starts_with(SNAPPY_FRAMED_MAGIC) {
            return Err(CompressionError::SnappyFramed);
        }
        let corrupt = |error: snap::Error| CompressionError::Corrupt {
            encoding: Encoding::Snappy,
            detail: error.to_string(),
        };
        let declared = match snap::raw::decompress_len(body) {
            Err(snap::Error::TooBig { given, .. }) => {
                return Err(CompressionError::TooLarge {
                    limit,
                    declared: Some(given),
                });
            }
            declared => declared.map_err(corrupt)?,
        };
        if declared > limit {
            return Err(CompressionError::TooLarge {
                limit,
                declared: Some(declared as u64),
            });
        }
        ensure_len(&mut self.buffer, declared);
        let out = &mut self.buffer[..declared];
        let length_bytes = body.iter().take_while(|byte| **byte >= 0x80).count() + 1;
        // An empty body has length 0 but no length prefix.
        let elements = body.get(length_bytes..);
        match elements.and_then(|elements| snappy::decompress(elements, out)) {
            Some(()) => Ok(declared),
            // Let the library decode the corrupt body again to get an error message.
            None => self.snappy.decompress(body, out).map_err(corrupt),
        }
    }

    fn gzip(&mut self, body: &[u8], limit: usize) -> Result<usize, CompressionError> {
        if !body.starts_with(GZIP_MAGIC) {
            return Err(CompressionError::WrongEncoding(Encoding::Gzip));
        }
        let mut decoder = MultiGzDecoder::new(body);
        let mut len = 0;
        loop {
            if len == self.buffer.len() {
                ensure_len(
                    &mut self.buffer,
                    (len * 2).max(GROWTH_START_BYTES).min(limit.saturating_add(1)),
                );
            }
            let output_max = self.buffer.len().min(limit.saturating_add(1));
            match decoder.read(&mut self.buffer[len..output_max]) {
                Ok(0) => return Ok(len),
                Ok(read) => len += read,
                Err(error) => {
                    return Err(CompressionError::Corrupt {
                        encoding: Encoding::Gzip,
                        detail: error.to_string(),
                    });
                }
            }
            if len > limit {
                return Err(CompressionError::TooLarge { limit, declared: None });
            }
        }
    }

    /// Decompresses a zstd body in a single call, which needs no separate zstd window buffer. The first frame usually
    /// declares the length. If it does not, or more frames follow, the output buffer grows fourfold until the data fits
    /// or the limit is reached.
    fn zstd(&mut self, body: &[u8], limit: usize) -> Result<usize, CompressionError> {
        if !begins_like_zstd(body) {
            return Err(CompressionError::WrongEncoding(Encoding::Zstd));
        }
        let corrupt = |detail: &str| CompressionError::Corrupt {
            encoding: Encoding::Zstd,
            detail: detail.to_owned(),
        };
        let declared = zstd_safe::get_frame_content_size(body).map_err(|_| corrupt("the frame header is damaged"))?;
        if let Some(declared) = declared.filter(|declared| *declared > limit as u64) {
            return Err(CompressionError::TooLarge {
                limit,
                declared: Some(declared),
            });
        }
        let context = match &mut self.zstd {
            Some(context) => context,
            none => none.insert(
                zstd_safe::DCtx::try_create().ok_or_else(|| corrupt("cannot allocate a decompression context"))?,
            ),
        };
        let mut output_max = declared.map_or(body.len().saturating_mul(4), |declared| declared as usize);
        output_max = output_max.max(GROWTH_START_BYTES).max(self.buffer.len()).min(limit);
        loop {
            ensure_len(&mut self.buffer, output_max);
            match context.decompress(&mut self.buffer[..output_max], body) {
                Ok(len) => return Ok(len),
                Err(ZSTD_OUTPUT_TOO_SMALL) if output_max < limit => {
                    output_max = output_max.saturating_mul(4).min(limit)
                }
                Err(ZSTD_OUTPUT_TOO_SMALL) => return Err(CompressionError::TooLarge { limit, declared: None }),
                Err(code) => return Err(corrupt(zstd_safe::get_error_name(code))),
            }
        }
    }
}

fn check_limit(body: &[u8], limit: usize) -> Result<&[u8], CompressionError> {
    if body.len() > limit {
        return Err(CompressionError::TooLarge {
            limit,
            declared: Some(body.len() as u64),
        });
    }
    Ok(body)
}

fn begins_like_zstd(body: &[u8]) -> bool {
    body.starts_with(ZSTD_MAGIC)
        || (body.first().is_some_and(|byte| byte & 0xf0 == 0x50) && body[1..].starts_with(ZSTD_SKIPPABLE_MAGIC_TAIL))
}

/// Makes `buffer` at least `len` long.
fn ensure_len(buffer: &mut Vec<u8>, len: usize) {
    if buffer.len() < len {
        buffer.reserve_exact(len - buffer.len());
        buffer.resize(len, 0);
    }
}

/// Compresses `body` in the gzip format.
pub fn gzip(body: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(3));
    std::io::Write::write_all(&mut encoder, body)?;
    encoder.finish()
}

/// Compresses `body` in the snappy block format.
pub fn snappy(body: &[u8]) -> Vec<u8> {
    let mut out = vec![0; snap::raw::max_compress_len(body.len())];
    // This cannot fail: the output has the maximum compressed length, and bodies are far below the 4 GiB limit.
    let len = snap::raw::Encoder::new().compress(body, &mut out).unwrap_or(0);
    out.truncate(len);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    const LIMIT: usize = 1 << 20;

    #[test]
    fn decompression_reserves_memory_before_allocating_its_output() {
        let plain = vec![7; 500_000];
        for (encoding, body) in [
            (Encoding::Gzip, gzip(&plain)),
            (Encoding::Zstd, zstd::encode_all(&*plain, 1).unwrap()),
        ] {
            let (mut decompressor, mut reserved) = (Decompressor::default(), 0);
            let refusal = CompressionError::SnappyFramed;
            let up_to = |bytes| match bytes <= 100_000 {
                true => {
                    reserved = bytes;
                    Ok(())
                }
                false => Err(refusal.clone()),
            };
            let refused = decompressor.decompress_reserving(encoding, &body, (1_000, LIMIT), up_to);
            assert_eq!(refused, Err(refusal));
            assert!(decompressor.retained_bytes() <= reserved + 1, "{encoding}");
            let decoded =
                decompressor.decompress_reserving::<CompressionError>(encoding, &body, (0, LIMIT), |_| Ok(()));
            assert_eq!(decoded.unwrap(), plain);
        }
    }

    fn gzip(body: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        encoder.write_all(body).unwrap();
        encoder.finish().unwrap()
    }

    fn zstd_undeclared(body: &[u8]) -> Vec<u8> {
        let mut encoder = zstd::stream::Encoder::new(Vec::new(), 1).unwrap();
        encoder.write_all(body).unwrap();
        encoder.finish().unwrap()
    }

    fn encode(encoding: Encoding, body: &[u8]) -> Vec<u8> {
        match encoding {
            Encoding::Snappy | Encoding::Unstated => snappy(body),
            Encoding::Gzip => gzip(body),
            Encoding::Zstd => zstd::bulk::compress(body, 1).unwrap(),
            Encoding::Identity => body.to_vec(),
        }
    }

    const ALL: [Encoding; 5] = [
        Encoding::Snappy,
        Encoding::Zstd,
        Encoding::Gzip,
        Encoding::Identity,
        Encoding::Unstated,
    ];

    #[test]
    fn every_encoding_round_trips_up_to_the_limit() {
        let mut decompressor = Decompressor::default();
        for len in [0, 1, 100, 65_536, 65_537, 300_000, LIMIT - 1, LIMIT, 17] {
            let body: Vec<u8> = (0..len).map(|index| (index / 7) as u8).collect();
            for encoding in ALL {
                let wire = encode(encoding, &body);
                assert_eq!(
                    decompressor.decompress(encoding, &wire, LIMIT),
                    Ok(&body[..]),
                    "{encoding} of {len}"
                );
            }
            assert_eq!(
                decompressor.decompress(Encoding::Zstd, &zstd_undeclared(&body), LIMIT),
                Ok(&body[..])
            );
        }
    }

    #[test]
    fn one_byte_over_the_limit_is_rejected_in_every_encoding() {
        let body = vec![0u8; LIMIT + 1];
        for encoding in [Encoding::Snappy, Encoding::Zstd, Encoding::Gzip, Encoding::Identity] {
            let wire = encode(encoding, &body);
            let error = Decompressor::default().decompress(encoding, &wire, LIMIT).unwrap_err();
            assert!(
                matches!(error, CompressionError::TooLarge { limit: LIMIT, .. }),
                "{encoding}: {error}"
            );
        }
        let error = Decompressor::default()
            .decompress(Encoding::Zstd, &zstd_undeclared(&body), LIMIT)
            .unwrap_err();
        assert_eq!(
            error,
            CompressionError::TooLarge {
                limit: LIMIT,
                declared: None
            }
        );
    }

    #[test]
    fn decompression_bombs_allocate_no_more_than_the_limit() {
        let bomb = vec![0u8; 64 << 20];
        let mut frames = zstd::bulk::compress(b"small", 1).unwrap();
        frames.extend(zstd_undeclared(&bomb));
        for (encoding, wire) in [
            (Encoding::Gzip, gzip(&bomb)),
            (Encoding::Zstd, zstd_undeclared(&bomb)),
            (Encoding::Zstd, frames),
            (Encoding::Zstd, zstd::bulk::compress(&bomb, 1).unwrap()),
            (Encoding::Snappy, snappy(&bomb)),
        ] {
            let mut decompressor = Decompressor::default();
            let error = decompressor.decompress(encoding, &wire, LIMIT).unwrap_err();
            assert!(matches!(error, CompressionError::TooLarge { .. }), "{error}");
            assert!(
                decompressor.retained_bytes() <= LIMIT + 1,
                "{encoding} took {}",
                decompressor.retained_bytes()
            );
        }
    }

    #[test]
    fn declared_length_is_checked_before_allocating() {
        let four_gib = [0xff, 0xff, 0xff, 0xff, 0x0f, 0x00];
        let beyond = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
        for wire in [&four_gib[..], &beyond[..]] {
            let mut decompressor = Decompressor::default();
            let error = decompressor.decompress(Encoding::Snappy, wire, LIMIT).unwrap_err();
            assert!(!matches!(error, CompressionError::SnappyFramed), "{error}");
            assert_eq!(decompressor.retained_bytes(), 0);
        }
    }

    #[test]
    fn limit_below_the_initial_buffer_size_is_enforced() {
        let body = [7u8; 100];
        for encoding in ALL {
            let wire = encode(encoding, &body);
            assert!(matches!(
                Decompressor::default().decompress(encoding, &wire, 99),
                Err(CompressionError::TooLarge { limit: 99, .. })
            ));
            assert_eq!(
                Decompressor::default().decompress(encoding, &wire, 100),
                Ok(&body[..]),
                "{encoding}"
            );
        }
    }

    #[test]
    fn concatenated_zstd_frames_and_gzip_members_decode_as_one_body() {
        let mut zstd = zstd::bulk::compress(b"one ", 1).unwrap();
        zstd.extend(zstd::bulk::compress(b"two", 1).unwrap());
        let mut members = gzip(b"one ");
        members.extend(gzip(b"two"));
        let mut decompressor = Decompressor::default();
        assert_eq!(
            decompressor.decompress(Encoding::Zstd, &zstd, LIMIT),
            Ok(&b"one two"[..])
        );
        assert_eq!(
            decompressor.decompress(Encoding::Gzip, &members, LIMIT),
            Ok(&b"one two"[..])
        );
    }

    #[test]
    fn truncated_bodies_are_errors() {
        let body: Vec<u8> = (0..2_000u32).flat_map(|index| (index * index).to_le_bytes()).collect();
        for encoding in [Encoding::Snappy, Encoding::Zstd, Encoding::Gzip] {
            let wire = encode(encoding, &body);
            let mut decompressor = Decompressor::default();
            for cut in 0..wire.len() {
                assert!(
                    decompressor.decompress(encoding, &wire[..cut], LIMIT).is_err(),
                    "{encoding} cut at {cut}"
                );
            }
        }
    }

    #[test]
    fn framed_snappy_gets_a_specific_error() {
        let mut framed = snap::write::FrameEncoder::new(Vec::new());
        framed.write_all(b"hello hello hello").unwrap();
        let framed = framed.into_inner().unwrap();
        for encoding in [Encoding::Snappy, Encoding::Unstated] {
            let error = Decompressor::default()
                .decompress(encoding, &framed, LIMIT)
                .unwrap_err();
            assert_eq!(error, CompressionError::SnappyFramed);
        }
    }

    #[test]
    fn wrong_encoding_header_is_distinguished_from_corruption() {
        for encoding in [Encoding::Gzip, Encoding::Zstd] {
            let error = Decompressor::default()
                .decompress(encoding, &snappy(b"abc"), LIMIT)
                .unwrap_err();
            assert_eq!(error, CompressionError::WrongEncoding(encoding));
        }
    }

    #[test]
    fn uncompressed_body_is_accepted_without_a_header() {
        let plain = b"\x0a\x03abc plain";
        assert_eq!(
            Decompressor::default().decompress(Encoding::Unstated, plain, LIMIT),
            Ok(&plain[..])
        );
    }

    #[test]
    fn encoding_header_is_case_insensitive() {
        assert_eq!(Encoding::from_header(None), Some(Encoding::Unstated));
        assert_eq!(Encoding::from_header(Some(" ")), Some(Encoding::Unstated));
        assert_eq!(Encoding::from_header(Some("Snappy")), Some(Encoding::Snappy));
        assert_eq!(Encoding::from_header(Some(" zstd ")), Some(Encoding::Zstd));
        assert_eq!(Encoding::from_header(Some("gzip")), Some(Encoding::Gzip));
        assert_eq!(Encoding::from_header(Some("identity")), Some(Encoding::Identity));
        for other in ["deflate", "br", "snappy, gzip", "snappy-framed"] {
            assert_eq!(Encoding::from_header(Some(other)), None, "{other}");
        }
    }
}
