//! Measures the size of the image for each major version of PostgreSQL that has been built.

use crate::docker::{image, image_of_major, try_docker};
use crate::report::Report;

const MAJORS: [u32; 4] = [13, 15, 17, 18];
/// Text that identifies the layer that installs PostgreSQL.
const LANDMARK: &str = "postgresql-$PG_MAJOR";

pub(crate) fn measure(report: &mut Report, _: usize) {
    let sizes: Vec<(u32, f64)> = MAJORS
        .into_iter()
        .filter_map(|major| Some((major, size(&image_of_major(major))?)))
        .collect();
    for (major, size) in &sizes {
        let name = format!("image with PostgreSQL {major}");
        report.medians(&name, "MB", vec![*size]);
    }
    if sizes.is_empty() {
        report.medians("image", "MB", size(&image()).into_iter().collect());
    }
    let name = "what Howdah adds to the image";
    report.medians(name, "MB", own_size().into_iter().collect());
}

fn size(image: &str) -> Option<f64> {
    let bytes = try_docker(&["image", "inspect", "-f", "{{.Size}}", image]).ok()?;
    Some(bytes.parse::<f64>().unwrap() / 1e6)
}

/// The megabytes in all layers above the one that installs PostgreSQL. Returns `None` for an image that is not Howdah's.
fn own_size() -> Option<f64> {
    let format = "{{.Size}}\t{{.CreatedBy}}";
    let image = image();
    let question = [
        "history",
        "--no-trunc",
        "--human=false",
        "--format",
        format,
        &image,
    ];
    let layers = try_docker(&question).ok()?;
    if !layers.contains(LANDMARK) {
        return None;
    }
    let own = layers.lines().take_while(|line| !line.contains(LANDMARK));
    let bytes: f64 = own
        .filter_map(|line| line.split('\t').next()?.parse::<f64>().ok())
        .sum();
    Some(bytes / 1e6)
}
