//! Converts the parameters of a write into one body of remote write 1.0 for each tenant.
//!
//! The layout of each struct, as `d` and the byte offset of a data field, or `p` and the index of a pointer:
//!
//! ```text
//! parameters  p0 request
//! request     p0 symbols, p1 series, p2 tenant; or, without p1: p0 symbols, p3 parts
//! part        p1 series, p2 tenant
//! symbols     p0 bytes, p1 the end of each symbol (u32)
//! series      p0 labels, p1 samples, p2 histograms, p3 exemplars
//! label       d0 name, d4 value (indexes of symbols)
//! sample      d0 timestamp, d8 value
//! exemplar    d0 value, d8 timestamp, p0 labels
//! histogram   d0 count, d8 whether it is a float, d10 the same for the zero count, d12 schema, d16 sum,
//!             d24 zero threshold, d32 zero count, d40 reset hint, d48 timestamp,
//!             p0 to p2 negative spans, deltas and counts, p3 to p5 positive ones
//! span        d0 offset, d4 length
//! ```

use super::untyped::Struct;
use capnp::{any_pointer, primitive_list};
use model::memory::Charge;
use proto::{
    grpc::thanos_write::{MESSAGE_BYTES_MAX, RemoteWrite, TENANTS_MAX, WriteRefusal, charge_message},
    protobuf::{put_bytes, put_double, put_integer, put_varint, zigzag},
};
use std::collections::BTreeMap;

/// Upper bound of the encoded size of a protobuf field's tags, lengths and numbers.
const FIELD_BYTES: usize = 32;

/// Memory is reserved from the budget in steps of at least this many bytes.
const STEP_BYTES: usize = 16 << 10;

pub(super) struct Error(pub(super) WriteRefusal);

fn invalid(text: impl std::fmt::Display) -> Error {
    Error(WriteRefusal::Invalid(format!("invalid Cap'n Proto write: {text}")))
}

impl From<capnp::Error> for Error {
    fn from(error: capnp::Error) -> Self {
        invalid(error)
    }
}

fn put_float(out: &mut Vec<u8>, field: u32, bits: u64) {
    put_double(out, field, f64::from_bits(bits));
}

/// Converts the parameters of a write call into a request whose series are already replicated and are to be stored on
/// this node. Grows `charge` with the size of the result.
pub(super) fn read(params: any_pointer::Reader<'_>, charge: &Charge) -> Result<RemoteWrite, Error> {
    let request: Struct = params.get_as::<Struct>()?.get(0)?;
    let symbols: Struct = request.get(0)?;
    let mut encoder = Encoder {
        symbols: symbols.get(0)?,
        ends: symbols.numbers(1)?,
        charge,
        reserved: 0,
        written: 0,
    };
    let sole = request.has(1).then_some(request);
    let (mut parts, mut encoded) = (BTreeMap::<&str, Vec<u8>>::new(), Vec::new());
    for part in sole.into_iter().chain(request.structs(3)?.filter(|_| sole.is_none())) {
        let tenant = part.get::<capnp::text::Reader>(2)?.to_str().map_err(invalid)?;
        if parts.len() == TENANTS_MAX && !parts.contains_key(tenant) {
            return Err(invalid(format_args!("more than {TENANTS_MAX} tenants")));
        }
        encoder.reserve(tenant.len())?;
        let body = parts.entry(tenant).or_default();
        for series in part.structs(1)? {
            encoded.clear();
            encoder.series(series, &mut encoded)?;
            put_bytes(body, 1, &encoded);
        }
    }
    let parts = parts.into_iter().filter(|(_, body)| !body.is_empty());
    let parts = parts.map(|(tenant, body)| (tenant.to_owned(), body)).collect();
    Ok(RemoteWrite { replica: 1, parts })
}

struct Encoder<'a> {
    symbols: &'a [u8],
    ends: primitive_list::Reader<'a, u32>,
    charge: &'a Charge,
    reserved: usize,
    /// Upper bound of the bytes encoded so far.
    written: usize,
}

impl<'a> Encoder<'a> {
    /// Reserves memory for a field with `bytes` of content. Call it before writing the field, because expanding symbols
    /// can make the output far larger than the message.
    fn reserve(&mut self, bytes: usize) -> Result<(), Error> {
        self.written += bytes + FIELD_BYTES;
        if self.written <= self.reserved {
            return Ok(());
        }
        if self.written > 4 * MESSAGE_BYTES_MAX {
            return Err(invalid(format_args!(
                "it expands beyond {} bytes",
                4 * MESSAGE_BYTES_MAX
            )));
        }
        let step = self.written - self.reserved + STEP_BYTES;
        self.reserved += step;
        // Charge double, because each series is copied once and buffers grow by doubling.
        charge_message(self.charge, 2 * step).map_err(|error| Error(WriteRefusal::Unavailable(error.to_string())))
    }

    fn symbol(&self, index: u32) -> Result<&'a [u8], Error> {
        let start = index.checked_sub(1).map_or(Some(0), |before| self.ends.try_get(before));
        let bounds = start.zip(self.ends.try_get(index));
        let symbol = bounds.and_then(|(start, end)| self.symbols.get(start as usize..end as usize));
        symbol.ok_or_else(|| invalid(format_args!("symbol {index} is not in the table")))
    }

    fn labels(&mut self, owner: Struct<'_>, out: &mut Vec<u8>) -> Result<(), Error> {
        let mut field = Vec::new();
        for label in owner.structs(0)? {
            let (name, value) = (self.symbol(label.u32(0))?, self.symbol(label.u32(4))?);
            self.reserve(name.len() + value.len())?;
            field.clear();
            put_bytes(&mut field, 1, name);
            put_bytes(&mut field, 2, value);
            put_bytes(out, 1, &field);
        }
        Ok(())
    }

    fn series(&mut self, series: Struct<'_>, out: &mut Vec<u8>) -> Result<(), Error> {
        self.reserve(0)?;
        self.labels(series, out)?;
        let mut field = Vec::new();
        for sample in series.structs(1)? {
            self.reserve(0)?;
            field.clear();
            put_float(&mut field, 1, sample.u64(8));
            put_integer(&mut field, 2, sample.u64(0));
            put_bytes(out, 2, &field);
        }
        for exemplar in series.structs(3)? {
            self.reserve(0)?;
            field.clear();
            self.labels(exemplar, &mut field)?;
            put_float(&mut field, 2, exemplar.u64(0));
            put_integer(&mut field, 3, exemplar.u64(8));
            put_bytes(out, 3, &field);
        }
        for histogram in series.structs(2)? {
            field.clear();
            self.histogram(histogram, &mut field)?;
            put_bytes(out, 4, &field);
        }
        Ok(())
    }

    fn histogram(&mut self, histogram: Struct<'_>, out: &mut Vec<u8>) -> Result<(), Error> {
        self.reserve(2 * FIELD_BYTES)?;
        for (field, kind, value) in [(1, 8, 0), (6, 10, 32)] {
            match histogram.u16(kind) {
                0 => put_integer(out, field, histogram.u64(value)),
                _ => put_float(out, field + 1, histogram.u64(value)),
            }
        }
        put_float(out, 3, histogram.u64(16));
        put_integer(out, 4, zigzag((histogram.u32(12) as i32).into()));
        put_float(out, 5, histogram.u64(24));
        let mut inner = Vec::new();
        for (field, pointer) in [(8, 0), (11, 3)] {
            for span in histogram.structs(pointer)? {
                self.reserve(0)?;
                inner.clear();
                put_integer(&mut inner, 1, zigzag((span.u32(0) as i32).into()));
                put_integer(&mut inner, 2, span.u32(4).into());
                put_bytes(out, field, &inner);
            }
            let (deltas, counts) = (
                histogram.numbers::<i64>(pointer + 1)?,
                histogram.numbers::<u64>(pointer + 2)?,
            );
            self.reserve(10 * deltas.len() as usize + 8 * counts.len() as usize)?;
            inner.clear();
            deltas.iter().for_each(|delta| put_varint(&mut inner, zigzag(delta)));
            let split = inner.len();
            inner.extend(counts.iter().flat_map(u64::to_le_bytes));
            for (field, packed) in [(field + 1, &inner[..split]), (field + 2, &inner[split..])] {
                if !packed.is_empty() {
                    put_bytes(out, field, packed);
                }
            }
        }
        put_integer(out, 14, histogram.u16(40).into());
        put_integer(out, 15, histogram.u64(48));
        Ok(())
    }
}
