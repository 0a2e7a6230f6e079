//! Renders the results of the benchmark suite as Markdown.

use crate::{
    benchmark::suite::{Measured, PARTS},
    driver::{mixed::Mixed, outcome::Latency},
    workload::queries::QUESTIONS,
};
use std::fmt::Write;

const HOW: &str = "\
Written by `loadtest compare --suite`, which `make bench` runs (see [loadtest](loadtest/README.md)): one server at a time, each in a new \
folder, all with the same bytes from the same generator, which runs on the same cores and makes its requests before the first is sent. Narthex is the binary of `make dist`. CPU seconds \
are those of the server's process, user and kernel, from `/proc`, until the last acknowledgement; they repeat better than wall times. \
Peers come from Debian, or are the newer ones below the folder in `NARTHEX_PEERS`.";

const ROUNDS: &str = "\
Each server gets each load more than once, in turn with the others; the tables tell of the round that took least CPU time, since what else \
the machine does only adds to it, and of the others beside it.";

const DOUBTS: &str = "\
- **Acknowledgements mean different things.** Narthex answers when the samples are fsynced; Prometheus when they are in its log but \
not synced; VictoriaMetrics from memory, up to some seconds before they reach a file.
- **Floor** is no server to use: a bare receiver that finds series, appends their samples and has a log on the disk before it answers, \
without readers, limits, tenants or late samples (`loadtest floor`). How far above it a server is depends less on the processor than CPU \
seconds do.
- **Restart**: Narthex and Prometheus are killed by SIGKILL and replay their logs, Narthex from the disk and Prometheus from the page \
cache. Narthex begins with a head image where it had a quarter of \
a minute to write one, as while the questions after the steady load were asked. VictoriaMetrics is ended by SIGTERM, since it would \
lose what it has in memory; it has no log to replay.
- **Stored bytes**: Narthex and Prometheus write the same format, Prometheus's blocks, here as one block of less than two hours whose \
index weighs more than in larger ones; VictoriaMetrics has a format of its own.
- **Lasting format**: a block cut and its upload to a folder, a snapshot, a merge. They are not the same work.
- **Answers to questions** are equal between Narthex and Prometheus. VictoriaMetrics extrapolates in its own way; \
it is told not to answer from its cache of results.
- **The population** is harder to compress than many real ones (an eighth of the values is noise). Bytes per sample compare within \
this page only.
- Prometheus gets fewer scrapes, as the tables say. That is in its disfavour where new series count: they are spread over fewer samples.
- **Waiting times on a virtual machine** have the host in them. Its disk can stand still for a tenth of a second, for instance while memory \
that some process freed is reported to it. Only Narthex and the floor wait for the disk before they answer.
- Everything runs on loopback, without TLS, with servers at their defaults.";

/// The whole file.
pub fn benchmarks(date: &str, measured: &[Measured]) -> String {
    let rounds = match measured.iter().any(|one| !one.others.is_empty()) {
        true => ROUNDS,
        false => "Each server got each load once.",
    };
    let mut text = format!("# Benchmarks\n\n{HOW} {rounds}\n\n{}\n", machine(date, measured));
    text += &ingest(measured);
    text += &acknowledgements(measured);
    text += &new_series(measured);
    text += &memory(measured);
    text += &lasting(measured);
    text += &questions(measured);
    text += &together(measured);
    text += &servers(measured);
    text + &format!("\n## What is not comparable\n\n{DOUBTS}\n")
}

/// A heading, a sentence, and a table with the lines that `lines` makes of each of the `measured`; nothing without lines.
fn section<L: IntoIterator<Item = Vec<String>>>(
    title: &str,
    note: &str,
    head: &[&str],
    measured: &[Measured],
    lines: impl Fn(&Measured) -> L,
) -> String {
    let lines: Vec<Vec<String>> = measured.iter().flat_map(lines).collect();
    if lines.is_empty() {
        return String::new();
    }
    let mut text = format!("\n## {title}\n\n{note}\n\n| {} |\n|", head.join(" | "));
    for column in 0..head.len() {
        text += if column < 2 { "---|" } else { "---:|" };
    }
    for line in lines {
        let _ = write!(text, "\n| {} |", line.join(" | "));
    }
    text + "\n"
}

fn ingest(measured: &[Measured]) -> String {
    let head = [
        "load",
        "server",
        "series × scrapes",
        "CPU-s/M",
        "known series",
        "other rounds",
        "user",
        "kernel",
        "settled",
        "× Narthex",
        "samples/s",
        "written B/sample",
        "generator CPU-s/M",
    ];
    section(
        "Ingest",
        "CPU-seconds per million samples. *Known series* is what samples cost once every series has been seen: for a load this short the \
         first sight of them weighs much, and has a table of its own below. *Settled* has the work in it that a server puts off until after the acknowledgement. One \
         sample of each series per request unless the load says otherwise, 2,000 samples per request, 4 connections, remote write 1.0, \
         standard snappy.",
        &head,
        measured,
        |one| {
            let row = &one.row;
            let first = measured.iter().find(|other| other.part.name == one.part.name)?;
            let others: Vec<String> = one
                .others
                .iter()
                .map(|row| format!("{:.3}", row.cpu_per_million()))
                .collect();
            Some(vec![
                one.part.name.to_owned(),
                row.server.clone(),
                format!("{} × {}", thousands(one.series as f64), one.scrapes),
                format!("**{:.3}**", one.cpu_per_million()),
                row.known_per_million.map_or("–".to_owned(), |cpu| format!("{cpu:.3}")),
                others.join(", "),
                format!("{:.3}", row.user_per_million),
                format!("{:.3}", row.system_per_million),
                format!("{:.3}", row.settled_per_million),
                format!("{:.1}", one.cpu_per_million() / first.cpu_per_million()),
                thousands(row.outcome.samples as f64 / row.outcome.seconds),
                format!("{:.2}", row.written_per_sample),
                format!("{:.3}", row.generator_per_million),
            ])
        },
    )
}

fn acknowledgements(measured: &[Measured]) -> String {
    section(
        "Acknowledgements at saturation",
        "Milliseconds from when a request was sent. The generator sends as fast as answers come. In loads this short the first scrape, in \
         which every series is new, can be more than a hundredth of all requests and so decide the 99th percentile: it is told with and \
         without that scrape.",
        &[
            "load",
            "server",
            "p50",
            "p99",
            "p99, other rounds",
            "p99 after the first scrape",
            "slowest",
        ],
        measured,
        |one| {
            let acks = &one.row.outcome.ack_ms;
            let others = one.others.iter().map(|row| format!("{:.1}", row.outcome.ack_ms.p99));
            Some(vec![
                one.part.name.to_owned(),
                one.row.server.clone(),
                format!("{:.1}", acks.p50),
                format!("{:.1}", acks.p99),
                others.collect::<Vec<_>>().join(", "),
                one.row
                    .outcome
                    .later_ack_ms
                    .map_or("–".to_owned(), |acks| format!("{:.1}", acks.p99)),
                format!("{:.1}", acks.max),
            ])
        },
    )
}

fn new_series(measured: &[Measured]) -> String {
    section(
        "New series",
        "CPU microseconds for each series that was not there before, with all samples of the load, and without those that were not \
         the first of their series, at what a sample of a known series cost that server in the steady load.",
        &[
            "load",
            "server",
            "new series",
            "µs each",
            "other rounds",
            "without later samples",
        ],
        measured,
        |one| {
            (one.scrapes == 1 || one.part.churn > 0.0).then(|| {
                let samples_each = one.row.outcome.samples as f64 / one.series_ever as f64;
                let others = one
                    .others
                    .iter()
                    .map(|row| format!("{:.1}", row.cpu_per_million() * samples_each));
                let is_steady =
                    |other: &&Measured| other.part.name == PARTS[0].name && other.row.server == one.row.server;
                let known = measured
                    .iter()
                    .find(is_steady)
                    .and_then(|steady| steady.row.known_per_million);
                let alone = known.map(|known| one.cpu_per_series() - known * (samples_each - 1.0));
                vec![
                    one.part.name.to_owned(),
                    one.row.server.clone(),
                    thousands(one.series_ever as f64),
                    format!("{:.1}", one.cpu_per_series()),
                    others.collect::<Vec<_>>().join(", "),
                    alone.map_or("–".to_owned(), |cpu| format!("{cpu:.1}")),
                ]
            })
        },
    )
}

fn memory(measured: &[Measured]) -> String {
    let mib = |bytes: u64| thousands(bytes as f64 / f64::from(1 << 20));
    section(
        "Memory",
        "Resident memory in MiB: after the last acknowledgement, most of all until then, and most while everything was brought into the \
         lasting format after a restart. *Per series* relates the larger peak to the active series. Where series are replaced, the \
         process that took them flushes before its restart, and *flushed* is what it holds two seconds later.",
        &[
            "load",
            "server",
            "after",
            "peak",
            "peak, flush",
            "kB per series",
            "flushed",
        ],
        measured,
        |one| {
            let row = &one.row;
            let flush_peak = row.kept.map(|kept| kept.flush_peak);
            let peak = row.resident_peak.max(flush_peak.unwrap_or_default());
            Some(vec![
                one.part.name.to_owned(),
                row.server.clone(),
                mib(row.resident),
                mib(row.resident_peak),
                flush_peak.map_or("–".to_owned(), mib),
                format!("{:.2}", peak as f64 / 1e3 / one.series as f64),
                row.resident_flushed.map_or("–".to_owned(), mib),
            ])
        },
    )
}

fn lasting(measured: &[Measured]) -> String {
    let head = [
        "load",
        "server",
        "restart s",
        "restart CPU-s",
        "block CPU-s",
        "flush CPU-s",
        "stored B/sample",
        "samples found afterwards",
    ];
    section(
        "Restart, and into the lasting format",
        "Seconds from the start after the end of the process until the server says that it is ready; then CPU-seconds of writing everything \
         into a block, by the call for a snapshot that Narthex and Prometheus have; then of what brings it into the lasting format: a block \
         cut, its upload and a head image, a snapshot, or a merge; and the bytes that lie there afterwards, index included. Where series \
         are replaced all was flushed before the restart.",
        &head,
        measured,
        |one| {
            let row = &one.row;
            let kept = row.kept?;
            let found = match kept.is_all() {
                true => "all".to_owned(),
                false => format!("{:.3} %", kept.counted.0 / kept.counted.1 as f64 * 100.0),
            };
            Some(vec![
                one.part.name.to_owned(),
                row.server.clone(),
                format!("{:.2}", kept.restart_seconds),
                format!("{:.2}", kept.restart_cpu_seconds),
                kept.block_cpu_seconds.map_or("–".to_owned(), |cpu| format!("{cpu:.2}")),
                format!("{:.2}", kept.flush_cpu_seconds),
                // Where questions were asked meanwhile there are samples that the load does not count.
                row.mixed
                    .map_or(format!("{:.2}", kept.stored_per_sample), |_| "–".to_owned()),
                found,
            ])
        },
    )
}

/// A line for each question and a column for each server that was asked.
fn questions(measured: &[Measured]) -> String {
    let asked: Vec<&Measured> = measured.iter().filter(|one| !one.row.questions.is_empty()).collect();
    if asked.is_empty() {
        return String::new();
    }
    let mut text = "\n## Questions\n\nOf dashboards, after the first load: fastest answer in milliseconds / CPU milliseconds. \
                    Each is asked in four rounds; CPU time is the average of the cheapest round. Graphs are 45 minutes in steps of 15 s.\n\n| question |"
        .to_owned();
    for one in &asked {
        let _ = write!(text, " {}, {} scrapes |", one.row.server, one.scrapes);
    }
    text += "\n|---|";
    text += &"---:|".repeat(asked.len());
    for (number, question) in QUESTIONS.iter().enumerate() {
        let _ = write!(text, "\n| {} |", question.name);
        for one in &asked {
            match one.row.questions.get(number) {
                Some(cost) if cost.refusal.is_none() => {
                    let _ = write!(text, " {:.1} / {:.1} |", cost.best_ms, cost.cpu_ms);
                }
                Some(_) => text += " refused |",
                None => text += " |",
            }
        }
    }
    text + "\n"
}

fn together(measured: &[Measured]) -> String {
    section(
        "Reading while writing",
        "Samples at half of what the server took before, and 10 questions a second, each in turn: 99th percentiles in milliseconds, \
         alone and together, each in five turns, one after the other. *Usual* is the turn in the middle by that figure: a disk that stops \
         for a tenth of a second decides all turns together, wherever it happens to fall. Then, and the slowest, of \
         acknowledgements while everything is brought into the lasting format. Every round has a line.",
        &[
            "load",
            "server",
            "samples/s",
            "ack alone",
            "ack together",
            "×",
            "usual alone",
            "usual together",
            "answer alone",
            "answer together",
            "×",
            "ack, flush",
            "slowest, flush",
        ],
        measured,
        |one| {
            let ms = |figure: f64| format!("{figure:.1}");
            let times = |together: Latency, alone: Latency| format!("**{:.2}**", together.p99 / alone.p99);
            let line = |mixed: Mixed| {
                vec![
                    one.part.name.to_owned(),
                    one.row.server.clone(),
                    thousands(mixed.rate),
                    ms(mixed.acks_alone.p99),
                    ms(mixed.acks_together.p99),
                    times(mixed.acks_together, mixed.acks_alone),
                    ms(mixed.acks_usual[0]),
                    ms(mixed.acks_usual[1]),
                    ms(mixed.answers_alone.p99),
                    ms(mixed.answers_together.p99),
                    times(mixed.answers_together, mixed.answers_alone),
                    ms(mixed.acks_through_flush.p99),
                    ms(mixed.acks_through_flush.max),
                ]
            };
            let rounds = std::iter::once(&one.row).chain(&one.others);
            rounds.filter_map(|row| row.mixed).map(line).collect::<Vec<_>>()
        },
    )
}

fn machine(date: &str, measured: &[Measured]) -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let unknown = || "unknown".to_owned();
    let memory = field(&read("/proc/meminfo"), "MemTotal").and_then(|text| {
        let kib: f64 = text.split(' ').next()?.parse().ok()?;
        Some(format!("{:.0} GiB", kib / f64::from(1 << 20)))
    });
    let load = measured.iter().map(|one| one.row.load.0).fold(0.0, f64::max);
    format!(
        "Machine: {} × {}, {}, Linux {}; {date}. The load average before a run was {load:.1} at most, with what the run before it left.",
        std::thread::available_parallelism().map_or(1, usize::from),
        field(&read("/proc/cpuinfo"), "model name").unwrap_or_else(unknown),
        memory.unwrap_or_else(unknown),
        read("/proc/sys/kernel/osrelease").trim(),
    )
}

/// Each server once, as it was started.
fn servers(measured: &[Measured]) -> String {
    let mut text = "\n## Programs and flags\n\nWhat stands for folders and ports differs from run to run.\n".to_owned();
    let mut seen = Vec::new();
    for one in measured {
        if !seen.contains(&&one.row.server) {
            seen.push(&one.row.server);
            let _ = write!(text, "\n- {}: `{}`", one.row.server, one.row.command_line);
        }
    }
    text + "\n"
}

fn thousands(figure: f64) -> String {
    let digits = format!("{figure:.0}");
    let groups: Vec<String> = digits
        .as_bytes()
        .rchunks(3)
        .rev()
        .map(|group| String::from_utf8_lossy(group).into_owned())
        .collect();
    groups.join(",")
}

/// The shapes, for a message that says what is to come.
pub fn contents() -> String {
    let names: Vec<&str> = PARTS.iter().map(|part| part.name).collect();
    names.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::benchmark::compare::tests::row;

    fn one(part: usize, server: &str, cpu: f64) -> Measured {
        let part = &PARTS[part];
        Measured {
            part,
            series: part.series,
            scrapes: part.scrapes,
            series_ever: part.series as u64,
            row: row(server, cpu),
            others: vec![row(server, cpu + 1.0)],
        }
    }

    #[test]
    fn every_server_has_a_line_where_it_took_part() {
        let measured = [
            one(0, "narthex 1", 0.25),
            one(0, "prometheus 3", 6.0),
            one(7, "narthex 1", 2.0),
        ];
        let text = benchmarks("today", &measured);
        assert!(text.contains(
            "| steady | prometheus 3 | 100,000 × 200 | **6.000** | 6.000 | 7.000 | 6.000 | 0.000 | 6.000 | 24.0 | 500,000 |"
        ));
        assert!(
            text.contains("| first sight of a million series | narthex 1 | 1,000,000 | 2.0 |"),
            "{text}"
        );
        assert_eq!(text.matches("- narthex 1: `narthex 1 --flag=<x>`").count(), 1);
        assert!(!text.contains("## Questions") && !text.contains("## Reading while writing"));
    }

    #[test]
    fn replaced_series_are_told_with_and_without_their_later_samples() {
        let text = new_series(&[one(0, "narthex 1", 0.2), one(6, "narthex 1", 0.5)]);
        assert!(text.contains("| 100,000 | 5.0 | 15.0 | 3.2 |"), "{text}");
    }

    #[test]
    fn tables_are_even() {
        let text = benchmarks("today", &[one(0, "narthex 1", 0.25)]);
        for table in text.split("\n\n").filter(|block| block.starts_with('|')) {
            let mut columns = table.lines().map(|line| line.matches('|').count());
            let first = columns.next().unwrap();
            assert!(columns.all(|count| count == first), "{table}");
        }
    }

    #[test]
    fn every_round_of_reading_while_writing_is_told() {
        let ms = |p99| Latency {
            p50: 1.0,
            p99,
            max: 99.0,
        };
        let mixed = |together| Mixed {
            rate: 100.0,
            acks_alone: ms(4.0),
            acks_together: ms(together),
            acks_usual: [3.0, 3.0],
            acks_through_flush: ms(9.0),
            answers_alone: ms(50.0),
            answers_together: ms(75.0),
        };
        let mut measured = one(8, "narthex 1", 0.25);
        (measured.row.mixed, measured.others[0].mixed) = (Some(mixed(5.0)), Some(mixed(40.0)));
        let text = together(&[measured]);
        assert!(
            text.contains("| 4.0 | 5.0 | **1.25** | 3.0 | 3.0 | 50.0 | 75.0 | **1.50** |"),
            "{text}"
        );
        assert!(text.contains("| 4.0 | 40.0 | **10.00** |"), "{text}");
    }
}
