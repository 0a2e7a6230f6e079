//! Decodes float records for replay, keeping runs intact so that the output is little more than the values.

use super::{
    CODE_SMALL, CODE_SMALL_ZERO, CODE_STEP, FLAG_COLUMN, FLAG_JUMP, FLAG_TIME, VALUE_BYTES_MAX, XOR_BASE, fold, mix,
};
use crate::codec::{Cursor, Damage};
use model::time::{TimeRange, Timestamp};

/// The previous value of each series during decoding.
pub(crate) trait Bases {
    /// Returns the previous values in this segment of series `first` and the following ones that are stored
    /// contiguously: at least one, at most `count`. A missing value is 0. The decoder overwrites them with the new
    /// values.
    fn of(&mut self, first: u64, count: usize) -> &mut [u64];
}

/// Samples of consecutive series at one timestamp, or of one series at several.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FloatRun {
    /// The number of the first series.
    pub(crate) first: u64,
    pub(crate) count: u32,
    /// The timestamp of the first sample.
    pub(crate) at: Timestamp,
    /// The offset of the timestamps in [`FloatRuns::times`], if all samples belong to one series.
    pub(crate) times: Option<u32>,
}

/// The decoded samples of a record.
#[derive(Debug, Default)]
pub(crate) struct FloatRuns {
    pub(crate) runs: Vec<FloatRun>,
    /// The value bits of all runs, concatenated.
    pub(crate) bits: Vec<u64>,
    pub(crate) times: Vec<Timestamp>,
}

/// A single decoded sample.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FloatEntry {
    pub(crate) number: u64,
    pub(crate) at: Timestamp,
    pub(crate) bits: u64,
}

impl FloatRuns {
    fn clear(&mut self) {
        self.runs.clear();
        self.bits.clear();
        self.times.clear();
    }

    /// Returns, for each run, its first series number, its number of series and its times.
    pub(crate) fn spans(&self) -> impl Iterator<Item = (u64, u32, TimeRange)> + Clone {
        self.runs.iter().map(|run| match run.times {
            Some(from) => (
                run.first,
                1,
                TimeRange::new(run.at, self.times[(from + run.count - 1) as usize]),
            ),
            None => (run.first, run.count, TimeRange::new(run.at, run.at)),
        })
    }

    /// Returns the samples one by one.
    #[cfg(test)]
    pub(crate) fn entries(&self) -> impl Iterator<Item = FloatEntry> {
        let expand = |run: &FloatRun| {
            let (run, times) = (*run, &self.times);
            (0..u64::from(run.count)).map(move |index| match run.times {
                Some(from) => (run.first, times[from as usize + index as usize]),
                None => (run.first.wrapping_add(index), run.at),
            })
        };
        let keys = self.runs.iter().flat_map(expand);
        keys.zip(&self.bits)
            .map(|((number, at), &bits)| FloatEntry { number, at, bits })
    }
}

/// Decodes a float record's payload into `out`, which is cleared first. Returns whether `bases` matched the writer's
/// previous values; if not, the samples are wrong and must be dropped.
pub(crate) fn decode(payload: &[u8], bases: &mut impl Bases, out: &mut FloatRuns) -> Result<bool, Damage> {
    out.clear();
    let (body, runs_len) = payload
        .split_last_chunk::<4>()
        .ok_or(Damage("a float record has no trailer"))?;
    let (check, body) = body
        .split_first_chunk::<4>()
        .ok_or(Damage("a float record has no checksum"))?;
    let runs_len = u32::from_le_bytes(*runs_len) as usize;
    let values_len = body
        .len()
        .checked_sub(runs_len)
        .ok_or(Damage("the runs of a float record are out of bounds"))?;
    let (values, runs) = body.split_at(values_len);
    let mut decoder = Decoder {
        values,
        check: 0,
        bases,
        out,
    };
    let mut runs = Cursor::new(runs);
    let (mut expected, mut last_at) = (0u64, 0i64);
    while !runs.is_empty() {
        let head = runs.uvarint()?;
        let (count, flags) = (head >> 3, head & 7);
        // Each value takes at least a byte.
        if count == 0 || count > decoder.values.len() as u64 {
            return Err(Damage("a run of a float record has more samples than there are values"));
        }
        let first = if flags & FLAG_JUMP == 0 {
            expected
        } else {
            expected.wrapping_add(runs.varint()? as u64)
        };
        let begin = if flags & FLAG_TIME == 0 {
            last_at
        } else {
            last_at.wrapping_add(runs.varint()?)
        };
        // A payload is under 4 GiB, so the checked count fits 32 bits.
        if flags & FLAG_COLUMN == 0 {
            decoder.across_series(first, begin, count as u32)?;
            (expected, last_at) = (first.wrapping_add(count), begin);
        } else {
            last_at = decoder.column(first, begin, count as u32, &mut runs)?;
            expected = first.wrapping_add(1);
        }
    }
    if !decoder.values.is_empty() {
        return Err(Damage("a float record has values without a run"));
    }
    Ok(fold(decoder.check) == u32::from_le_bytes(*check))
}

struct Decoder<'a, B> {
    values: &'a [u8],
    check: u64,
    bases: &'a mut B,
    out: &'a mut FloatRuns,
}

impl<B: Bases> Decoder<'_, B> {
    fn across_series(&mut self, first: u64, at: Timestamp, count: u32) -> Result<(), Damage> {
        self.out.runs.push(FloatRun {
            first,
            count,
            at,
            times: None,
        });
        let mut done = 0;
        while done < count {
            let bases = self.bases.of(first.wrapping_add(done.into()), (count - done) as usize);
            // Local copies stay in registers during the loop.
            let (mut rest, mut mixed) = (self.values, self.check);
            for base in &mut *bases {
                mixed = mix(mixed, *base);
                *base = read_value(&mut rest, *base)?;
            }
            (self.values, self.check) = (rest, mixed);
            self.out.bits.extend_from_slice(bases);
            done += bases.len() as u32;
        }
        Ok(())
    }

    fn column(
        &mut self,
        number: u64,
        begin: Timestamp,
        count: u32,
        runs: &mut Cursor<'_>,
    ) -> Result<Timestamp, Damage> {
        let from = self.out.times.len() as u32;
        self.out.runs.push(FloatRun {
            first: number,
            count,
            at: begin,
            times: Some(from),
        });
        let (mut at, mut step) = (begin, 0i64);
        for index in 0..count {
            if index > 0 {
                step = step.wrapping_add(runs.varint()?);
                at = at.wrapping_add(step);
            }
            self.out.times.push(at);
        }
        let [base, ..] = self.bases.of(number, 1) else {
            return Err(Damage("a series has no previous value"));
        };
        for _ in 0..count {
            self.check = mix(self.check, *base);
            *base = read_value(&mut self.values, *base)?;
            self.out.bits.push(*base);
        }
        Ok(at)
    }
}

/// How the bytes after a code are interpreted.
#[derive(Clone, Copy)]
struct Form {
    /// The number of bytes that follow.
    len: u8,
    /// The number of trailing zero bytes of the XOR; [`STEP`] for an integer difference, [`UNKNOWN`] for an invalid
    /// code.
    trailing: u8,
}

const STEP: u8 = 0xff;
const UNKNOWN: u8 = 0xfe;

/// For each code byte, how to interpret the bytes that follow it.
const FORMS: [Form; 256] = forms();

const fn forms() -> [Form; 256] {
    let mut forms = [Form {
        len: 0,
        trailing: UNKNOWN,
    }; 256];
    // Code 0 is an XOR of zero: the value is unchanged.
    forms[0].trailing = 0;
    let mut leading = 0;
    while leading < 8 {
        let mut len = 1;
        while leading + len <= 8 {
            forms[XOR_BASE[leading] as usize + len - 1] = Form {
                len: len as u8,
                trailing: (8 - leading - len) as u8,
            };
            len += 1;
        }
        leading += 1;
    }
    let mut len = 1;
    while len <= 4 {
        forms[CODE_STEP as usize + len - 1] = Form {
            len: len as u8,
            trailing: STEP,
        };
        len += 1;
    }
    let mut code = CODE_SMALL as usize;
    while code < 256 {
        forms[code] = Form { len: 0, trailing: STEP };
        code += 1;
    }
    forms
}

/// Decodes one value, given the previous value `base`.
#[inline(always)]
fn read_value(values: &mut &[u8], base: u64) -> Result<u64, Damage> {
    let (&code, rest) = values
        .split_first()
        .ok_or(Damage("unexpected end of data in a value"))?;
    let form = FORMS[usize::from(code)];
    let len = usize::from(form.len);
    // Always read eight bytes and mask them, which is cheaper than a variable-length read.
    let word = match values.first_chunk::<VALUE_BYTES_MAX>() {
        Some([_, word @ ..]) => u64::from_le_bytes(*word),
        None => short_word(rest, len)?,
    };
    *values = rest.get(len..).ok_or(Damage("unexpected end of data in a value"))?;
    let word = word & MASKS[len & 15];
    match form.trailing {
        STEP if len == 0 => add_step(base, i64::from(code) - CODE_SMALL_ZERO),
        STEP => {
            let unused_bits = 64 - 8 * len as u32;
            add_step(base, (word << unused_bits) as i64 >> unused_bits)
        }
        UNKNOWN => Err(Damage("a value has an unknown code")),
        trailing => Ok(base ^ word << (trailing * 8)),
    }
}

/// Masks for the low bytes of a word, indexed by byte count.
const MASKS: [u64; 16] = {
    let mut masks = [u64::MAX; 16];
    let mut len = 0;
    while len < 8 {
        masks[len] = (1 << (8 * len)) - 1;
        len += 1;
    }
    masks
};

/// Reads a word of `len` bytes near the end of the payload, where eight bytes are not available.
#[cold]
fn short_word(rest: &[u8], len: usize) -> Result<u64, Damage> {
    let mut word = [0; 8];
    word[..len].copy_from_slice(rest.get(..len).ok_or(Damage("unexpected end of data in a value"))?);
    Ok(u64::from_le_bytes(word))
}

#[inline(always)]
fn add_step(base: u64, step: i64) -> Result<u64, Damage> {
    // A wrong previous value gives a wrong result, which the record's check value detects.
    let before = f64::from_bits(base) as i64;
    Ok((before.wrapping_add(step) as f64).to_bits())
}
