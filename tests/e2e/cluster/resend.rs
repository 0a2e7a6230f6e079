//! Resent requests, including retries after lost responses, succeed and create no duplicates.

use crate::cluster::ring::{Cluster, Load, under_load, write_again};

#[test]
fn samples_sent_three_times_are_stored_once() -> anyhow::Result<()> {
    let cluster = Cluster::start(3, 3)?;
    let load = Load {
        series: 1_000,
        retries: 0,
        ..Load::default()
    };
    for (time, written) in write_again(&cluster, &load, 60, 3)?.into_iter().enumerate() {
        let outcome = &written.outcome;
        assert_eq!(
            (outcome.samples, outcome.refused, outcome.unknown),
            (60_000, 0, 0),
            "time {time}: {:?} {:?}",
            outcome.errors,
            outcome.first_refusal
        );
        let findings = cluster.verify(&written.ledger, 2)?;
        println!("time {time}: {findings}");
        assert!(findings.is_clean(), "{findings}");
    }
    Ok(())
}

/// Sends an hour of one-second scrapes three times while 15 % of the responses are lost.
#[test]
#[ignore = "takes some minutes; make cluster runs it"]
fn hour_sent_three_times_with_lost_responses_is_stored_once() -> anyhow::Result<()> {
    let cluster = Cluster::start(3, 3)?;
    let load = Load {
        series: 1_000,
        retries: 50,
        ..Load::default()
    };
    cluster.balancer.drop_responses(150);
    for (time, written) in write_again(&cluster, &load, 3_500, 3)?.into_iter().enumerate() {
        let outcome = &written.outcome;
        println!(
            "time {time}: {} samples, answers {:?}, p99 {} ms",
            outcome.samples, outcome.errors, outcome.ack_ms.p99
        );
        assert_eq!(
            (outcome.samples, outcome.refused, outcome.unknown),
            (3_500_000, 0, 0),
            "{:?}",
            outcome.first_refusal
        );
        // The only errors are lost connections: every response that arrived was a 2xx.
        assert!(outcome.errors.keys().all(|error| error.starts_with("connection")));
        let findings = cluster.verify(&written.ledger, 2)?;
        println!("{findings}");
        assert!(findings.is_clean(), "{findings}");
    }
    Ok(())
}

#[test]
fn lost_responses_cause_no_duplicates() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3, 3)?;
    let load = Load {
        retries: 20,
        ..Load::default()
    };
    let written = under_load(&mut cluster, &load, |cluster, progress| {
        cluster.balancer.drop_responses(150);
        progress.wait(60_000)?;
        cluster.balancer.drop_responses(0);
        // Keep the load running until the requests with lost responses have been retried.
        progress.wait(60_000)?;
        Ok(())
    })?;
    let outcome = &written.outcome;
    assert!(
        outcome.errors.keys().any(|error| error.starts_with("connection")),
        "no answer was lost"
    );
    cluster.check("with lost answers", &written, 2)
}
