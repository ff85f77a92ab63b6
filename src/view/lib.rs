//! What a member publishes about itself, and the forms in which users see it. The host fills it in, and the API and the commands read it.

pub mod backups;
pub mod documents;
pub mod listed;
pub mod node;
pub mod overview;
pub mod page;
pub mod production;
pub mod readings;
pub mod restart;
pub mod routers;
pub mod space;
pub mod topology;
pub mod upgrade;
