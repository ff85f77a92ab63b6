//! A Kubernetes cluster whose nodes are containers that can run containers (docker/kubelet).

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use testkit::releases::{LastImage, last_chart};

use crate::docker::{Container, Lab, image, wait_for, wait_until};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(240);
const VERSION: &str = "1.34";

pub(crate) struct Leader {
    pub(crate) pod: String,
    pub(crate) node: Container,
}

pub(crate) struct Kubernetes {
    control: Container,
    nodes: Vec<Container>,
    lab: Lab,
}

fn on_host(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(
        output.status.success(),
        "{script}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

impl Kubernetes {
    pub(crate) fn start() -> Kubernetes {
        let programs = on_host(&format!(
            "tests/support/install/conda.sh kubernetes-and-helm kubernetes-server={VERSION} kubernetes-client={VERSION} kubernetes-helm coredns"
        ));
        let lab = Lab::new("kubelet");
        let mounts = [
            format!("{programs}:/kubernetes:ro"),
            format!("{}:/shared", lab.volume("shared")),
            format!("{}/compose:/compose:ro", env!("CARGO_MANIFEST_DIR")),
        ];
        let mut options = vec![
            "--cap-add=SYS_ADMIN",
            "--cap-add=NET_ADMIN",
            "--cap-add=SYS_PTRACE",
            "--security-opt=seccomp=unconfined",
            "--security-opt=apparmor=unconfined",
            "--security-opt=systempaths=unconfined",
            "--cgroupns=private",
            "--init",
            "--tmpfs",
            "/run:exec",
        ];
        options.extend(mounts.iter().flat_map(|mount| ["-v", mount]));
        let machine = |name: &str, words: &[&str]| lab.run(name, "howdah-kubelet", &options, words);
        let control = machine("control", &["control"]);
        let nodes =
            ["1", "2", "3"].map(|number| machine(&format!("node{number}"), &["node", number]));
        let cluster = Kubernetes {
            control,
            nodes: nodes.into(),
            lab,
        };
        cluster.load_images();
        wait_until("the nodes are ready", TIMEOUT, || {
            let ready = "kubectl wait --for=condition=Ready node/node1 node/node2 node/node3";
            cluster.control.shell(ready).is_ok()
        });
        cluster
    }

    /// Loads two images into each node: the image under test, and a pause image that holds a pod's namespaces.
    fn load_images(&self) {
        let image = image();
        let pause = format!("{image}-pause");
        on_host(&format!(
            r#"printf 'FROM {image}\nENTRYPOINT ["sleep", "infinity"]\n' | docker build --quiet -t {pause} -"#
        ));
        self.load(&[(&image, "howdah:pg17"), (&pause, "howdah:pause")]);
    }

    /// Provides the last release's program as the image `howdah:released`, and its chart in /tmp/chart.
    pub(crate) fn load_last_release(&self) {
        let (chart, control) = (last_chart(), &self.control.full);
        on_host(&format!("docker cp '{}' {control}:/tmp", chart.display()));
        self.load(&[(&LastImage::build(&self.lab).0, "howdah:released")]);
    }

    /// Loads images of this machine into each node, under other names.
    fn load(&self, all: &[(&str, &str)]) {
        let saved = all.iter().map(|it| it.0).collect::<Vec<_>>().join(" ");
        for node in &self.nodes {
            wait_until("containerd answers", TIMEOUT, || {
                node.shell("ctr version").is_ok()
            });
            let images = "ctr -n k8s.io images";
            on_host(&format!(
                "docker save {saved} | docker exec -i {} {images} import -",
                node.full
            ));
            let names = node.shell(&format!("{images} ls -q")).unwrap();
            for (ours, wanted) in all {
                let prefix = names
                    .lines()
                    .find_map(|name| name.strip_suffix(ours))
                    .unwrap();
                node.shell(&format!(
                    "{images} tag --force {prefix}{ours} {prefix}{wanted}"
                ))
                .unwrap();
            }
        }
    }

    /// Runs a script on the control plane, where a user would run kubectl.
    pub(crate) fn run(&self, script: &str) -> String {
        let limit = TIMEOUT.as_secs().to_string();
        let ran = self.control.exec(&["timeout", &limit, "sh", "-ec", script]);
        ran.unwrap_or_else(|error| panic!("{error}"))
    }

    pub(crate) fn kubectl(&self, arguments: &str) -> String {
        self.run(&format!("kubectl {arguments}"))
    }

    /// Makes a Service reachable from the host, through the same kube-proxy rules that every client uses.
    pub(crate) fn expose(&self, service: &str, port: u16) -> SocketAddr {
        let address = self.control.ip().unwrap();
        let patch = json!({"spec": {"externalIPs": [address]}});
        self.kubectl(&format!("patch service {service} -p '{patch}'"));
        (address, port).into()
    }

    /// Waits until all pods are ready and commits wait for both replicas.
    pub(crate) fn await_health(&self) -> Leader {
        wait_for("the cluster is healthy", TIMEOUT, || {
            let ready =
                "kubectl wait --for=condition=Ready pod/demo-0 pod/demo-1 pod/demo-2 >/dev/null";
            let list = format!("{ready} && kubectl exec demo-0 -- patronictl list -f json");
            let members: Vec<Value> =
                serde_json::from_str(&self.control.shell(&list).ok()?).ok()?;
            let votes = |it: &&Value| it["Role"] == "Quorum Standby" && it["State"] == "streaming";
            members.iter().filter(votes).nth(1)?;
            let pod = members.iter().find(|it| it["Role"] == "Leader")?["Member"]
                .as_str()?
                .to_owned();
            let name = self.kubectl(&format!("get pod {pod} -o jsonpath={{.spec.nodeName}}"));
            let node = self.nodes.iter().find(|node| node.name == name)?.clone();
            Some(Leader { pod, node })
        })
    }

    pub(crate) fn kill_container(&self, leader: &Leader) {
        let path = "{.status.containerStatuses[0].containerID}";
        let id = self.kubectl(&format!("get pod {} -o jsonpath='{path}'", leader.pod));
        let id = id.rsplit('/').next().unwrap();
        leader
            .node
            .shell(&format!("ctr -n k8s.io tasks kill -s KILL {id}"))
            .unwrap();
    }
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                let logs = node.shell("tail -n 60 /var/log/pods/*/*/*.log");
                println!("{}", logs.unwrap_or_else(|error| error));
            }
        }
    }
}
