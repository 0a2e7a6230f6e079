//! Renders `deploy/kubernetes` and runs the container of every pod as a local process.
//!
//! Only what Kubernetes provides is replaced: pod names become loopback ports, and volumes become directories.
#![expect(clippy::disallowed_methods, reason = "tests use real time, files and processes")]

use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    clock::now_ms,
    http::Client,
    process::{Launch, Server, free_port},
    wait::eventually,
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, path::Path, process::Command, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(90);

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is not a string"))
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn find<'a>(objects: &'a [Value], kind: &str, name: &Value) -> Result<&'a Value> {
    let found = objects
        .iter()
        .find(|object| object["kind"] == kind && object["metadata"]["name"] == *name);
    found.with_context(|| format!("there is no {kind} {name}"))
}

fn selects(selector: &Value, template: &Value) -> bool {
    let mut labels = selector.as_object().into_iter().flatten();
    labels.all(|(name, value)| template["metadata"]["labels"][name] == *value)
}

struct Pod<'a> {
    name: String,
    template: &'a Value,
    /// The pod's name in the cluster's DNS, if it has one.
    host: Option<String>,
    grpc: String,
}

fn pods(objects: &[Value]) -> Result<Vec<Pod<'_>>> {
    let mut pods = Vec::new();
    for workload in objects.iter().filter(|object| object["spec"]["template"].is_object()) {
        let (spec, template) = (&workload["spec"], &workload["spec"]["template"]);
        ensure!(selects(&spec["selector"]["matchLabels"], template));
        if workload["kind"] == "StatefulSet" {
            let service = &find(objects, "Service", &spec["serviceName"])?["spec"];
            ensure!(service["clusterIP"] == "None" && selects(&service["selector"], template));
        }
        for ordinal in 0..spec["replicas"].as_u64().context("no replicas")? {
            let name = format!("{}-{ordinal}", text(&workload["metadata"]["name"]));
            pods.push(Pod {
                host: spec["serviceName"].as_str().map(|service| format!("{name}.{service}")),
                grpc: format!("127.0.0.1:{}", free_port()?),
                name,
                template,
            });
        }
    }
    Ok(pods)
}

fn launch(pod: &Pod<'_>, all: &[Pod<'_>], objects: &[Value], root: &Path) -> Result<Launch> {
    let (dir, container) = (root.join(&pod.name), &pod.template["spec"]["containers"][0]);
    let mut launch = Launch::narthex(&dir)?;
    for mount in items(&container["volumeMounts"]) {
        let path = dir.join(&text(&mount["mountPath"])[1..]);
        std::fs::create_dir_all(&path)?;
        let volume = items(&pod.template["spec"]["volumes"]).find(|volume| volume["name"] == mount["name"]);
        let files = match volume {
            Some(volume) if volume["configMap"].is_object() => {
                find(objects, "ConfigMap", &volume["configMap"]["name"])?["data"].clone()
            }
            Some(volume) if volume["secret"]["secretName"] == "narthex-bucket" => {
                let bucket = json!({"type": "FILESYSTEM", "config": {"directory": root.join("bucket")}});
                json!({"bucket.yml": bucket.to_string()})
            }
            _ => Value::Null,
        };
        for (name, content) in files.as_object().into_iter().flatten() {
            std::fs::write(path.join(name), text(content))?;
        }
    }
    let mut variables = BTreeMap::new();
    for variable in items(&container["env"]) {
        let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
            Some("metadata.name") => &pod.name,
            // Any other field reference is to a label that the pod does not have, so it is empty.
            Some(_) => "",
            None => text(&variable["value"]),
        };
        variables.insert(text(&variable["name"]), value);
    }
    let http = launch.url.authority.clone();
    let localise = |original: &str| {
        let mut value = original.to_owned();
        for (name, content) in &variables {
            value = value.replace(&format!("$({name})"), content);
        }
        for (host, grpc) in all.iter().filter_map(|pod| Some((pod.host.as_ref()?, &pod.grpc))) {
            value = value.replace(&format!("{host}:10901"), grpc);
        }
        let (flag, value) = value.split_at(value.find('=').map_or(0, |equals| equals + 1));
        match value {
            ":10902" => format!("{flag}{http}"),
            ":10901" | "127.0.0.1:10901" => format!("{flag}{}", pod.grpc),
            _ if value.starts_with('/') => format!("{flag}{}{value}", dir.display()),
            _ => {
                assert!(!value.contains(":1090"), "{original} names no pod");
                format!("{flag}{value}")
            }
        }
    };
    launch.arguments = items(&container["args"]).map(text).map(localise).collect();
    launch.environment = variables
        .iter()
        .map(|(name, value)| (name.to_string(), localise(value)))
        .collect();
    Ok(launch)
}

fn client(server: &Server) -> Client {
    Client::new(&server.launch().url, &[], TIMEOUT)
}

#[test]
#[ignore = "needs kubectl"]
fn kubernetes_pods_form_a_cluster_that_survives_losing_a_receiver() -> Result<()> {
    let base = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/kubernetes");
    let rendered = Command::new("kubectl").args(["kustomize", base]).output()?;
    ensure!(
        rendered.status.success(),
        "{}",
        String::from_utf8_lossy(&rendered.stderr)
    );
    let objects: Vec<Value> = serde_saphyr::from_multiple(str::from_utf8(&rendered.stdout)?)?;
    let (pods, root) = (pods(&objects)?, tempfile::tempdir()?);
    std::fs::create_dir(root.path().join("bucket"))?;
    let mut servers = BTreeMap::new();
    for pod in &pods {
        servers.insert(&*pod.name, launch(pod, &pods, &objects, root.path())?.spawn()?);
    }
    for pod in &pods {
        let server = servers.get_mut(&*pod.name).context("not started")?;
        server.wait_ready(TIMEOUT)?;
        for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
            let path = text(&pod.template["spec"]["containers"][0][probe]["httpGet"]["path"]);
            assert_eq!(client(server).get(path)?.status, 200, "{} {probe}", pod.name);
        }
        assert!(!server.log().contains("has no effect"), "{}", server.log());
    }
    let behind = |service: &str| -> Result<Vec<&str>> {
        let selector = &find(&objects, "Service", &service.into())?["spec"]["selector"];
        let selected = pods.iter().filter(|pod| selects(selector, pod.template));
        Ok(selected.map(|pod| &*pod.name).collect())
    };
    let (writers, readers) = (behind("narthex-write")?, behind("narthex-query")?);
    assert_eq!((writers.len(), readers.len()), (3, 2));

    for (number, writer) in writers.iter().enumerate() {
        if number == 2 {
            // Until the ring has formed, its founder is the only voter.
            eventually(|| {
                let ring = client(&servers[writer]).get("/api/v1/cluster/ring")?.text();
                let counts = ["\"ACTIVE\"", "\"voter\":true"].map(|text| ring.matches(text).count());
                ensure!(counts == [3, 3], "{ring}");
                Ok(())
            })?;
            servers.remove(writers[0]).context("not started")?.kill()?;
        }
        let line = format!("hello{{via=\"{writer}\",prometheus_replica=\"a\"}} 1 {}\n", now_ms());
        let line = line.replace("\"a\"", "\"b\"") + &line;
        eventually(|| {
            let response = client(&servers[writer]).post("/api/v1/import/prometheus", "", line.as_bytes())?;
            ensure!(response.status == 204, "{}", response.text());
            Ok(())
        })?;
    }
    // Receivers evaluate rules, and must merge the HA pair as the queriers do.
    readers.iter().chain(&writers[1..]).try_for_each(|reader| {
        eventually(|| {
            let result = servers[reader].api().instant("hello", now_ms())?;
            ensure!(result.series.len() == 3 && result.warnings.is_empty(), "{result:?}");
            Ok(())
        })
    })
}

#[test]
#[ignore = "runs a control plane as root: make test-release"]
fn the_chart_installs_scales_upgrades_and_restores_on_a_real_control_plane() -> Result<()> {
    let mut test = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/chart/run"));
    assert!(
        test.arg(loadtest::harness::process::narthex_binary()?)
            .status()?
            .success()
    );
    Ok(())
}

#[test]
fn the_chart_has_the_version_of_the_binary() {
    let chart = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/helm/Chart.yaml")).unwrap();
    let version = env!("CARGO_PKG_VERSION");
    assert!(chart.contains(&format!("\nversion: {version}\nappVersion: {version}\n")));
}
