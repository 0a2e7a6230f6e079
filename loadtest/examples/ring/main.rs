//! Compares what writes and members cost in rings of different sizes.
//!
//! `ring writes|overhead|cores [ROUNDS [SIZE...]]` (`make ring`, `make cores`). Writes and cores are also measured on
//! the binary in `NARTHEX_RELEASED_BIN`, and writes on the `thanos` in `NARTHEX_PEERS`. Idle traffic is that of the
//! loopback interface, so run it in a network namespace of its own.
#![expect(clippy::disallowed_methods, reason = "a benchmark runs real processes in real time")]

mod members;
mod writes;
mod overhead;
mod cores;

use anyhow::{Result, bail, ensure};
use members::{COPIES, Product};
use std::{collections::HashMap, env, path::Path};

/// Prints the median of each figure, for each of the `rings`.
fn compare(
    rings: &[(&Product, usize)],
    count: usize,
    figures: &[&str],
    round: impl Fn(&Product, usize) -> Result<Vec<f64>>,
) -> Result<()> {
    let mut results = vec![Vec::new(); rings.len()];
    for _ in 0..count {
        for ((product, size), rounds) in rings.iter().zip(&mut results) {
            rounds.push(round(product, *size).inspect(|found| println!("{} {size}: {found:.2?}", product.name()))?);
        }
    }
    let names = rings.iter().map(|(product, size)| format!("{} {size}", product.name()));
    let names = String::from_iter(names.map(|name| format!("{name:>12}")));
    println!("{:36}{names}", format!("Median of {count}"));
    for (column, name) in figures.iter().enumerate() {
        let median = |rounds: &mut Vec<Vec<f64>>| {
            rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
            format!("{:12.2}", rounds[count / 2][column])
        };
        println!("{name:36}{}", String::from_iter(results.iter_mut().map(median)));
    }
    Ok(())
}

/// Like [`compare`], for rounds that share the data which `prepare` writes to a directory.
fn compare_prepared<Round: Fn() -> Result<Vec<f64>>>(
    (products, size): (&[Product], usize),
    count: usize,
    figures: &[&str],
    prepare: impl Fn(&Product, &Path) -> Result<Round>,
) -> Result<()> {
    let mut rounds = HashMap::new();
    for product in products {
        let dir = tempfile::tempdir()?;
        rounds.insert(product.name(), (prepare(product, dir.path())?, dir));
    }
    let rings = Vec::from_iter(products.iter().map(|product| (product, size)));
    compare(&rings, count, figures, |product, _| rounds[product.name()].0())
}

fn main() -> Result<()> {
    let numbers = env::args().skip(2).map(|text| text.parse::<usize>());
    let numbers = numbers.collect::<Result<Vec<_>, _>>()?;
    ensure!(!numbers.contains(&0), "rounds and sizes must be at least 1");
    let count = numbers.first().copied().unwrap_or(3);
    let sizes = |usual: &[usize]| {
        numbers
            .get(1..)
            .filter(|given| !given.is_empty())
            .unwrap_or(usual)
            .to_vec()
    };
    let released = env::var_os("NARTHEX_RELEASED_BIN").map(|binary| Product::Released(binary.into()));
    match env::args().nth(1).as_deref() {
        Some("cores") => {
            let products = Vec::from_iter([Product::Current].into_iter().chain(released));
            sizes(&[1, 12]).into_iter().try_for_each(|size| match size {
                1 => compare_prepared((&products, size), count, &cores::MEMBER_FIGURES, cores::member),
                _ => compare_prepared((&products, size), count, &cores::COMPACTOR_FIGURES, |product, dir| {
                    cores::compactors(product, dir, size)
                }),
            })
        }
        Some("writes") => {
            let thanos = env::var_os("NARTHEX_PEERS").map(|dir| Product::Thanos(Path::new(&dir).join("thanos")));
            let products = Vec::from_iter([Some(Product::Current), released, thanos].into_iter().flatten());
            let rings = sizes(&[1, 3, 6, 24]).into_iter();
            let rings = rings.flat_map(|size| products.iter().map(move |product| (product, size)));
            let rings = rings.filter(|(product, size)| *size > COPIES || !matches!(product, Product::Thanos(_)));
            compare(&Vec::from_iter(rings), count, &writes::FIGURES, writes::round)
        }
        Some("overhead") => {
            let rings = sizes(&[6, 24]).into_iter().map(|size| (&Product::Current, size));
            compare(&Vec::from_iter(rings), count, &overhead::FIGURES, overhead::round)
        }
        _ => bail!("usage: ring writes|overhead|cores [ROUNDS [SIZE...]]"),
    }
}
