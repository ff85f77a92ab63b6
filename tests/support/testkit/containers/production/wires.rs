//! A network between the containers' own namespaces, with a delay and cuts. It carries packets between its TUN devices and nowhere else, and needs
//! no `netem` in the kernel.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use crate::clock;
use rustix::ioctl::{Updater, ioctl};

use crate::shell::shell;

const SUBNET: [u8; 3] = [10, 214, 0];
/// Large packets keep the cost of a clone low.
const MTU: usize = 16_000;

#[derive(Default)]
pub struct Weather {
    /// The round trip between any two of the first `distant` hosts.
    pub round_trip: Duration,
    pub distant: usize,
    /// Nothing reaches these hosts or leaves them.
    pub unplugged: BTreeSet<usize>,
    /// Nothing reaches this TCP port of this host.
    pub blocked: BTreeSet<(usize, u16)>,
}

impl Weather {
    /// How long an IPv4 packet takes, or `None` if it is lost.
    fn delay(&self, from: usize, to: usize, packet: &[u8]) -> Option<Duration> {
        let port = (packet[9] == 6).then(|| u16::from_be_bytes([packet[22], packet[23]]));
        let is_lost = self.unplugged.contains(&from)
            || self.unplugged.contains(&to)
            || port.is_some_and(|port| self.blocked.contains(&(to, port)));
        let is_far = from.max(to) < self.distant;
        (!is_lost).then(|| self.round_trip / 2 * u32::from(is_far))
    }
}

pub fn address(host: usize) -> String {
    let [a, b, c] = SUBNET;
    format!("{a}.{b}.{c}.{}", host + 1)
}

/// Gives the network namespace of a process a device, and returns its other end.
#[allow(unsafe_code, reason = "only an ioctl makes a TUN device")]
fn plug(host: usize, pid: &str) -> File {
    const TUNSETIFF: u32 = 0x4004_54CA;
    const TUN_WITHOUT_HEADER: u16 = 0x1001;
    let name = format!("wire{}n{host}", std::process::id());
    let device = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")
        .unwrap();
    let mut request = [0_u8; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[16..18].copy_from_slice(&TUN_WITHOUT_HEADER.to_ne_bytes());
    // SAFETY: The request has the size of `struct ifreq`, which the kernel reads and writes.
    unsafe { ioctl(&device, Updater::<TUNSETIFF, _>::new(&mut request)) }.unwrap();
    let address = address(host);
    shell(&format!(
        "ip link set {name} netns {pid}
         nsenter -t {pid} -n sh -ec 'ip address add {address}/24 dev {name}; ip link set {name} mtu {MTU} txqueuelen 5000 up'"
    ))
    .unwrap();
    device
}

/// Connects the namespaces of these processes. The threads end with the namespaces.
pub(super) fn connect(pids: &[String]) -> Arc<Mutex<Weather>> {
    let weather = Arc::<Mutex<Weather>>::default();
    let devices = pids
        .iter()
        .enumerate()
        .map(|(host, pid)| Arc::new(plug(host, pid)));
    let devices: Vec<Arc<File>> = devices.collect();
    for (from, device) in devices.iter().enumerate() {
        // Each direction of each link is a queue of its own, so packets keep their order.
        let link = |target: &Arc<File>| {
            let ((queue, packets), target) = (mpsc::channel::<(_, Vec<u8>)>(), Arc::clone(target));
            std::thread::spawn(move || {
                for (due, packet) in packets {
                    std::thread::sleep(clock::now().until(due));
                    let _lost = (&*target).write(&packet);
                }
            });
            queue
        };
        let links: Vec<_> = devices.iter().map(link).collect();
        let (device, weather) = (Arc::clone(device), Arc::clone(&weather));
        std::thread::spawn(move || {
            let mut buffer = vec![0; MTU];
            while let Ok(length) = (&*device).read(&mut buffer) {
                let to = usize::from(buffer[19]).wrapping_sub(1);
                if buffer[0] == 0x45
                    && buffer[16..19] == SUBNET
                    && let Some(link) = links.get(to)
                    && let Some(delay) = weather.lock().unwrap().delay(from, to, &buffer)
                {
                    link.send((clock::now() + delay, buffer[..length].to_vec()))
                        .unwrap();
                }
            }
        });
    }
    weather
}
