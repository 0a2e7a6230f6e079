//! Writes in various ways and verifies every sample: both protocol versions, shuffled order, catch-up batches,
//! identical samples from two senders at once, and resends after a restart.

use loadtest::{
    driver::{
        ledger::{Ledger, LedgerWorkload, Run},
        outcome::Outcome,
        verify::verify,
        write::{Order, Plan, last_scrapes_start, write},
    },
    harness::{
        clock::{now_ms, run_name},
        process::{Launch, Server},
    },
    workload::wire::Protocol,
};
use std::{sync::atomic::AtomicBool, thread, time::Duration};

const SCRAPES: u64 = 120;
const STEP: i64 = 5_000;
const SERIES: usize = 3_000;

fn plan(server: &Server) -> Plan {
    let now = now_ms();
    Plan {
        scrapes: SCRAPES,
        start: last_scrapes_start(now, SCRAPES, STEP),
        step: STEP,
        ..Plan::new(server.launch().write_url(), now)
    }
}

/// Sends a run according to `plan` and asserts that everything is acknowledged.
fn send(plan: &Plan, ledger: &Ledger) -> anyhow::Result<Outcome> {
    let workload = LedgerWorkload(ledger.run().clone());
    let outcome = write(plan, &workload, ledger, &AtomicBool::new(false), &|_| ())?;
    assert_eq!(outcome.refused, 0, "refused: {:?}", outcome.first_refusal);
    assert_eq!(outcome.unknown, 0, "given up: {:?}", outcome.errors);
    assert!(outcome.errors.is_empty(), "{:?}", outcome.errors);
    Ok(outcome)
}

fn ledger(plan: &Plan) -> anyhow::Result<Ledger> {
    let name = format!(
        "{}-{:?}-{:?}-{}",
        run_name(),
        plan.protocol,
        plan.order,
        plan.samples_each
    );
    Ledger::new(
        Run {
            name,
            series: SERIES,
            start: plan.start,
            step: plan.step,
        },
        None,
    )
}

fn must_hold(server: &Server, ledger: &Ledger, when: &str) -> anyhow::Result<()> {
    let findings = verify(&mut server.api(), ledger, &|_| ())?;
    assert!(findings.is_clean(), "{when}, {}: {findings}", ledger.run().name);
    assert_eq!(findings.found, SERIES as u64 * SCRAPES, "{when}, {}", ledger.run().name);
    assert!(findings.warnings.is_empty(), "{when}: {findings}");
    Ok(())
}

#[test]
fn all_samples_are_stored_for_every_protocol_and_order() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let launch = Launch::narthex(dir.path())?;
    let server = launch.start()?;
    let mut ledgers = Vec::new();
    for protocol in [Protocol::V1, Protocol::V2] {
        for (order, samples_each) in [(Order::Steady, 1), (Order::Shuffled, 1), (Order::Steady, 10)] {
            let plan = Plan {
                protocol,
                order,
                samples_each,
                ..plan(&server)
            };
            let ledger = ledger(&plan)?;
            send(&plan, &ledger)?;
            must_hold(&server, &ledger, "after writing")?;
            ledgers.push(ledger);
        }
    }
    server.kill()?;
    let server = launch.start()?;
    for ledger in &ledgers {
        must_hold(&server, ledger, "after a crash")?;
    }
    Ok(())
}

/// Two senders push identical samples concurrently, and a third resends them after a restart.
#[test]
fn repeated_samples_succeed_and_are_stored_once() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let launch = Launch::narthex(dir.path())?;
    let mut server = launch.start()?;
    let plan = plan(&server);
    let ledger = ledger(&plan)?;
    thread::scope(|scope| -> anyhow::Result<()> {
        let senders = [0, 1].map(|_| scope.spawn(|| send(&plan, &ledger).map(|_| ())));
        for sender in senders {
            sender.join().expect("a sender does not panic")?;
        }
        Ok(())
    })?;
    must_hold(&server, &ledger, "after two senders at once")?;
    server.terminate(Duration::from_secs(10))?;
    server = launch.start()?;
    send(&plan, &ledger)?;
    must_hold(&server, &ledger, "after a repeat behind a restart")
}

/// After an outage, a sender's backlog arrives after newer samples of the same series.
#[test]
fn backlog_sent_after_newer_samples_is_stored() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let launch = Launch::narthex(dir.path())?;
    let server = launch.start()?;
    let whole = plan(&server);
    let ledger = ledger(&whole)?;
    // The first half of the run is the backlog. Each half's plan numbers its scrapes from 0.
    let half = SCRAPES / 2;
    let newer = Plan {
        scrapes: half,
        start: whole.start + half as i64 * STEP,
        ..whole.clone()
    };
    let older = Plan { scrapes: half, ..whole };
    let shifted = Shifted {
        ledger: &ledger,
        scrapes: half,
    };
    let outcome = write(
        &newer,
        &LedgerWorkload(ledger.run().clone()),
        &shifted,
        &AtomicBool::new(false),
        &|_| (),
    )?;
    assert_eq!(
        (outcome.refused, outcome.unknown),
        (0, 0),
        "{:?}",
        outcome.first_refusal
    );
    send(&older, &ledger)?;
    must_hold(&server, &ledger, "after the backlog")?;
    server.kill()?;
    let server = launch.start()?;
    must_hold(&server, &ledger, "after a crash")?;
    // Resending everything, like a sender that lost its position, succeeds and creates no duplicates.
    let whole = Plan {
        scrapes: SCRAPES,
        ..older
    };
    send(&whole, &ledger)?;
    must_hold(&server, &ledger, "after a repeat")
}

/// An observer that offsets scrape numbers, to record a plan with a later start in the ledger of the whole run.
struct Shifted<'a> {
    ledger: &'a Ledger,
    scrapes: u64,
}

impl Shifted<'_> {
    fn part<'p>(&self, part: &loadtest::driver::write::Part<'p>) -> loadtest::driver::write::Part<'p> {
        loadtest::driver::write::Part {
            series: part.series,
            first_scrape: part.first_scrape + self.scrapes,
            scrapes: part.scrapes,
        }
    }
}

impl loadtest::driver::write::Observer for Shifted<'_> {
    fn sending(&self, part: &loadtest::driver::write::Part<'_>) {
        self.ledger.sending(&self.part(part));
    }

    fn ended(&self, part: &loadtest::driver::write::Part<'_>, ending: loadtest::driver::write::Ending) {
        self.ledger.ended(&self.part(part), ending);
    }
}
