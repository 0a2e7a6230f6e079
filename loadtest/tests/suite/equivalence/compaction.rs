//! Responses are the same before, during and after compaction.

use super::{
    Reference,
    deployment::{Deployment, cut, eventually},
};
use anyhow::ensure;
use loadtest::harness::process::narthex_binary;
use std::process::{Child, Command, Stdio};

pub(super) fn compact(deployment: &Deployment, delete_delay: &str, flags: &[&str]) -> anyhow::Result<Child> {
    let bucket = deployment.dir("bucket")?;
    let child = Command::new(narthex_binary()?)
        .args([
            "compact",
            "--consistency-delay=0s",
            "--tenant.default=main",
            "--log.level=error",
        ])
        .arg(format!("--delete-delay={delete_delay}"))
        .arg(format!("--data.dir={}", deployment.dir("compactor")?.display()))
        .arg(format!(
            "--objstore.config={{type: FILESYSTEM, config: {{directory: {bucket:?}}}}}"
        ))
        .args(flags)
        .stdout(Stdio::piped())
        .spawn();
    Ok(child?)
}

/// Waits for a compactor. Fails if it did not succeed, or if it reports a count of zero for `what`, such as
/// `compacted`.
pub(super) fn finish(compactor: Child, what: &str) -> anyhow::Result<()> {
    let output = compactor.wait_with_output()?;
    let report = format!(" {}", String::from_utf8(output.stdout)?.replace('\n', " "));
    ensure!(
        output.status.success() && !report.contains(&format!(" 0 {what}")),
        "{report}"
    );
    Ok(())
}

#[test]
fn compaction_of_ring_copies_changes_no_response() -> anyhow::Result<()> {
    let reference = Reference::record(&Deployment::new()?.process("", 0)?.start()?)?;
    let deployment = Deployment::new()?;
    let ring = deployment.ring(|_| vec!["--store.sync-interval=200ms".to_owned()])?;
    for late in [false, true] {
        // Writing through each member ensures that no copy is still in flight at the cut.
        for member in &ring {
            eventually(|| reference.data.write(member, late))?;
        }
        ring.iter().try_for_each(cut)?;
    }
    let reader = |number, flags: &[&str]| {
        let launch = deployment.process("", number)?.with("--store.sync-interval=100ms");
        flags.iter().fold(launch, |launch, flag| launch.with(flag)).start()
    };
    let running = reader(1, &[])?;
    reference.check("before compaction", &running)?;
    let mut compactor = compact(&deployment, "1h", &[])?;
    loop {
        let has_ended = compactor.try_wait()?.is_some();
        reference.check("during compaction", &running)?;
        if has_ended {
            break;
        }
    }
    finish(compactor, "compacted")?;
    let results_only = reader(2, &["--store.ignore-deletion-marks-delay=0s"])?;
    reference.check("compacted blocks alone", &results_only)?;
    finish(compact(&deployment, "0s", &[])?, "deleted")?;
    reference.check("after the inputs were deleted", &running)?;
    reference.check("ring member with local copies", &ring[1])?;
    reference.check("new reader with the manifest", &reader(3, &[])?)
}
