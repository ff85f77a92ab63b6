//! A Kubernetes API server for members that run in plain containers. Each member gets the server's address and a service account, as a pod would.
//! There is no kubelet, so the pods exist only as API objects.

use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::cluster::TIMEOUT;
use super::docker::{Lab, etcd_image, wait_until};
use crate::servers::api_server;
use crate::servers::server::Certificates;

/// The number of pod objects. No test has this many members.
const PODS: usize = 5;

/// A running API server. Its files and the members' service account are deleted when this is dropped.
pub struct Kubernetes {
    certificates: Certificates,
    address: IpAddr,
}

/// Runs a script in `tests/support/install` and returns the path that it prints.
fn script(line: &str) -> PathBuf {
    let folder = crate::repository();
    let mut command = Command::new("sh");
    command.args(["-c", &format!("tests/support/install/{line}")]);
    let output = command.current_dir(folder).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}", said.trim());
    PathBuf::from(String::from_utf8(output.stdout).unwrap().trim())
}

impl Kubernetes {
    /// Starts one API server and one etcd. The members get the permissions from Howdah's manifests for `ConfigMaps`.
    pub fn start(lab: &Lab) -> Kubernetes {
        let certificates = Certificates::make().unwrap();
        api_server::prepare(&certificates).unwrap();
        // These are the service account files that a pod would have.
        let folder = certificates.path("");
        fs::copy(folder.join("ca.pem"), folder.join("ca.crt")).unwrap();
        fs::write(folder.join("token"), api_server::MEMBER).unwrap();
        // The containers' users must be able to read the files.
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).unwrap();

        let etcd = "etcd --data-dir /var/lib/etcd/data --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://etcd:2379 \
                    --unsafe-no-fsync --log-level warn";
        let etcd: Vec<&str> = etcd.split_whitespace().collect();
        lab.run("etcd", &etcd_image(), &[], &etcd);
        let program = script("kubernetes.sh find").join("kube-apiserver");
        let files = format!("{}:/kubernetes:ro", folder.display());
        let program = format!("{}:/usr/local/bin/kube-apiserver:ro", program.display());
        let mut command = vec!["kube-apiserver".to_owned()];
        command.extend(api_server::flags(
            Path::new("/kubernetes"),
            "http://etcd:2379",
            6443,
        ));
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        // Any image will do, because the mounted program needs nothing from it.
        let options = ["-v", &files, "-v", &program, "-w", "/tmp"];
        let container = lab.run("kubernetes", &etcd_image(), &options, &command);

        let server = Kubernetes {
            certificates,
            address: container.ip().unwrap(),
        };
        wait_until("the API server is ready", TIMEOUT, || {
            server.ask(&["get", "--raw", "/readyz"], "").is_ok()
        });
        let manifests = crate::repository().join("compose/kubernetes");
        let read = |file: &str| fs::read_to_string(manifests.join(file)).unwrap();
        let mut objects = vec![
            read("base/serviceaccount.yaml"),
            read("base/rolebinding.yaml"),
            read("configmaps/role.yaml"),
        ];
        objects.extend((1..=PODS).map(|number| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: node{number}, labels: {{application: howdah, cluster-name: demo}}}}, \
                 spec: {{containers: [{{name: howdah, image: howdah}}]}}}}"
            )
        }));
        let objects = objects.join("\n---\n");
        server.ask(&["create", "-f", "-"], &objects).unwrap();
        server
    }

    /// Runs kubectl as the administrator and returns its output.
    fn ask(&self, arguments: &[&str], input: &str) -> Result<String, String> {
        let kubectl = script("fetch.sh trixie kubectl").join("usr/bin/kubectl");
        let authority = self.certificates.path("ca.pem");
        let mut child = Command::new(&kubectl)
            .arg(format!("--server=https://{}:6443", self.address))
            .arg("--tls-server-name=kubernetes")
            .arg(format!("--certificate-authority={}", authority.display()))
            .arg(format!("--token={}", api_server::ADMIN))
            .args(arguments)
            // Keep kubectl away from the developer's own configuration and cluster.
            .env("KUBECONFIG", "/dev/null")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().unwrap();
        stdin.write_all(input.as_bytes()).unwrap();
        drop(stdin);
        let output = child.wait_with_output().unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        match output.status.success() {
            true => Ok(text(&output.stdout)),
            false => Err(text(&output.stderr)),
        }
    }

    /// The API server's metrics.
    pub fn metrics(&self) -> String {
        self.ask(&["get", "--raw", "/metrics"], "").unwrap()
    }

    /// The volume option that mounts the service account where Kubernetes would.
    pub fn account(&self) -> String {
        let folder = self.certificates.path("");
        format!(
            "{}:/var/run/secrets/kubernetes.io/serviceaccount:ro",
            folder.display()
        )
    }
}
