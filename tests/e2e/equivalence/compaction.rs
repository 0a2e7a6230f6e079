//! Responses are the same before, during and after compaction.

use super::{
    Reference,
    deployment::{Deployment, cut},
};
use anyhow::ensure;
use loadtest::harness::process::narthex_binary;
use loadtest::harness::wait::eventually;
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

/// Converts every `step`th block without a deletion mark that is not in `format` yet.
pub(super) fn convert(deployment: &Deployment, format: &str, step: usize) -> anyhow::Result<()> {
    let bucket = format!(
        "--objstore.config={{type: FILESYSTEM, config: {{directory: {:?}}}}}",
        deployment.dir("bucket")?
    );
    let run = |words: &[&str]| {
        let output = Command::new(narthex_binary()?)
            .args(["tools", "bucket"])
            .args(words)
            .arg(&bucket)
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(output.stdout)
    };
    let mut blocks: Vec<serde_json::Value> = serde_json::from_slice(&run(&["ls", "--output=json"])?)?;
    blocks.retain(|block| block["marks"] == "" && block["format"] != format);
    ensure!(!blocks.is_empty(), "no block is left to convert");
    let ids = blocks
        .iter()
        .step_by(step)
        .flat_map(|block| ["--id", block["ulid"].as_str().unwrap_or_default()]);
    run(&Vec::from_iter(["convert", "--to", format].into_iter().chain(ids))).map(drop)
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
    reference.check("new reader with the manifest", &reader(3, &[])?)?;
    for (number, format, step) in [(4, "columnar", 2), (5, "columnar", 1), (6, "thanos", 1)] {
        convert(&deployment, format, step)?;
        reference.check("running reader after a conversion", &running)?;
        reference.check(
            "converted blocks alone",
            &reader(number, &["--store.ignore-deletion-marks-delay=0s"])?,
        )?;
        reference.check("ring member after a conversion", &ring[1])?;
    }
    Ok(())
}
