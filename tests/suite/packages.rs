//! The packages of `deploy/package`, unpacked and run outside the repository.

use anyhow::{Context, Result, ensure};
use loadtest::harness::{clock::now_ms, http::Client, process::Launch};
use std::{path::Path, process::Command, time::Duration};

fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs the command of a unit file below `root`, pushes a sample and queries it.
fn serves(root: &Path, unit: &str) -> Result<()> {
    let unit = std::fs::read_to_string(root.join(unit))?;
    let command = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart="))
        .context("no ExecStart")?;
    let mut words = command.split(' ');
    let mut launch = Launch::narthex(root)?;
    launch.binary = root.join(words.next().context("no program")?.trim_start_matches('/'));
    launch.arguments.retain(|argument| !argument.starts_with("--data.dir"));
    launch
        .arguments
        .extend(words.map(|word| word.replace("=/", &format!("={}/", root.display()))));
    let server = launch.start()?;
    let mut client = Client::new(&launch.url, &[], Duration::from_secs(60));
    assert_eq!(client.post("/api/v1/import/prometheus", "", b"hello 7")?.status, 204);
    assert_eq!(server.api().instant("hello", now_ms())?.series[0].samples[0].1, 7.0);
    let reload = unit.lines().find_map(|line| line.strip_prefix("ExecReload="));
    let mut shell = Command::new("sh");
    run((shell.args(["-c", reload.context("no ExecReload")?])).env("MAINPID", server.pid().to_string()))?;
    assert_eq!(server.api().instant("hello", now_ms())?.series.len(), 1);
    ensure!(root.join("var/lib/narthex").is_dir());
    Ok(())
}

#[test]
#[ignore = "needs dpkg-deb, rpmbuild"]
fn the_tarball_and_the_packages_take_a_push_and_serve_a_query() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut package = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/package"));
    let built = run(package.arg(env!("CARGO_BIN_EXE_narthex")).arg(dir.path()))?;
    let mut files = built.lines();

    let (root, tarball) = (dir.path().join("tar"), files.next().context("no tarball")?);
    let prefix = root.join("usr/local");
    std::fs::create_dir_all(&prefix)?;
    run(Command::new("tar")
        .args(["--strip-components=1", "-xf", tarball, "-C"])
        .arg(&prefix))?;
    serves(&root, "usr/local/lib/systemd/system/narthex.service")?;

    let (root, rpm) = (dir.path().join("rpm"), files.next().context("no RPM package")?);
    std::fs::create_dir(&root)?;
    run(Command::new("sh")
        .args(["-c", "rpm2archive - <\"$0\" | tar -xz", rpm])
        .current_dir(&root))?;
    serves(&root, "usr/lib/systemd/system/narthex.service")?;

    let deb = files.next().context("no Debian package")?;
    let root = dir.path().join("deb");
    run(Command::new("dpkg-deb").args(["--extract", deb]).arg(&root))?;
    assert!(run(Command::new("dpkg-deb").args(["--field", deb, "Depends"]))?.contains("libc6 (>="));
    let man = run(Command::new("zcat").arg(root.join("usr/share/man/man1/narthex.1.gz")))?;
    assert!(
        man.contains(".TH narthex 1") && man.contains("NARTHEX_DATA_DIR"),
        "{man}"
    );
    // Check that every man page that another one refers to is installed.
    let all = run(Command::new("sh")
        .args(["-c", "zcat *.gz"])
        .current_dir(root.join("usr/share/man/man1")))?;
    let pages = Vec::from_iter(
        all.lines()
            .filter(|line| line.starts_with("narthex\\-") && line.ends_with("(1)")),
    );
    ensure!(pages.len() > 20, "{pages:?}");
    for page in pages {
        let file = page.replace('\\', "").replace("(1)", ".1.gz");
        ensure!(
            root.join("usr/share/man/man1").join(&file).is_file(),
            "{file} is missing"
        );
    }
    for file in ["alerts.yml", "dashboard.json"] {
        ensure!(root.join("usr/share/narthex").join(file).is_file(), "{file} is missing");
    }
    let complete = "source \"$0\"; COMP_WORDS=(narthex --data.d); COMP_CWORD=1; _narthex narthex --data.d narthex; echo $COMPREPLY";
    let script = root.join("usr/share/bash-completion/completions/narthex");
    assert_eq!(
        run(Command::new("bash").args(["-c", complete]).arg(script))?,
        "--data.dir\n"
    );
    serves(&root, "lib/systemd/system/narthex.service")
}

#[test]
fn only_a_host_with_private_state_keeps_its_dynamic_user() -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/systemd/keep-private-state");
    let linked = "mkdir -p var/lib/private/narthex; ln -s private/narthex var/lib/narthex";
    for (layout, is_kept) in [("true", false), ("mkdir -p var/lib/narthex", false), (linked, true)] {
        let root = tempfile::tempdir()?;
        run(Command::new("sh").args(["-ec", layout]).current_dir(&root))?;
        run(Command::new(script).arg(root.path()))?;
        assert_eq!(
            root.path().join("etc/systemd/system/narthex.service.d").is_dir(),
            is_kept
        );
    }
    Ok(())
}

/// A type check for macOS accepts the declaration of a Linux-only C function; only linking there would fail.
#[test]
fn c_functions_are_declared_only_for_linux() -> Result<()> {
    let mut grep = Command::new("grep");
    grep.args(["-rB9", "--include=*.rs", "--exclude-dir=tests", "extern \"C\" {"])
        .args(["src", "ingest", "proto", "querier", "receiver", "storage"]);
    for declaration in run(grep.current_dir(env!("CARGO_MANIFEST_DIR")))?.split("\n--\n") {
        ensure!(declaration.contains("target_os = \"linux\""), "{declaration}");
    }
    Ok(())
}

#[test]
#[ignore = "needs jq"]
fn the_image_keeps_its_health_check_and_has_the_manifest_of_docker_load() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let script = r#"
        for machine in aarch64 x86_64; do install -D /dev/null linux-$machine/narthex; done
        "$0" . 1 | tar -x
        blob() { jq -r "$1.digest" | sed 's|sha256:|blobs/sha256/|' | xargs cat; }
        blob '.manifests[0]' <index.json | blob '.manifests[1]' | jq -r .config.mediaType
        jq -r '.[1].Layers[0]' manifest.json | xargs tar -tzf | grep -x narthex
        jq -r '.[1].Config' manifest.json | xargs jq -r '.architecture, .config.Healthcheck.Test[2]'"#;
    let image = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/release/image");
    let mut shell = Command::new("bash");
    assert_eq!(
        run(shell.args(["-euo", "pipefail", "-c", script, image]).current_dir(&dir))?,
        "application/vnd.docker.container.image.v1+json\nnarthex\namd64\nhealthcheck\n"
    );
    Ok(())
}
