//! The part of `tonic-prost-build` that the etcd client's build script calls, implemented without `protoc`.
//!
//! `protox` parses the files, `prost-build` generates the messages, and `tonic-build` generates the services. Each of them has its own types, and
//! this crate converts between them.

use std::io;
use std::path::Path;

use proc_macro2::TokenStream;
use tonic_build::CodeGenBuilder;

/// A builder that generates clients and no servers.
#[must_use]
pub fn configure() -> Builder {
    Builder { servers: false }
}

/// Generates code into `OUT_DIR`.
pub struct Builder {
    servers: bool,
}

impl Builder {
    /// Sets whether server code is generated as well.
    #[must_use]
    pub fn build_server(self, enable: bool) -> Self {
        Builder { servers: enable }
    }

    /// Generates the code for `protos`. Their imports are looked up in `includes`.
    ///
    /// # Errors
    /// Fails if a file cannot be read or is not valid Protocol Buffers. The error gives the location.
    pub fn compile_protos<P: AsRef<Path>>(self, protos: &[P], includes: &[P]) -> io::Result<()> {
        let files = protox::compile(protos, includes)
            .map_err(|error| io::Error::other(format!("{error:?}")))?;
        prost_build::Config::new()
            .service_generator(Box::new(self))
            .compile_fds(files)
    }
}

impl prost_build::ServiceGenerator for Builder {
    fn generate(&mut self, service: prost_build::Service, code: &mut String) {
        let methods = service.methods.iter().cloned().map(Method).collect();
        let service = Service { service, methods };
        let builder = CodeGenBuilder::new();
        // The generated service code is in a submodule of the module that holds the messages.
        *code += &builder.generate_client(&service, "super").to_string();
        if self.servers {
            *code += &builder.generate_server(&service, "super").to_string();
        }
    }
}

struct Service {
    service: prost_build::Service,
    methods: Vec<Method>,
}

impl tonic_build::Service for Service {
    type Comment = String;
    type Method = Method;

    fn name(&self) -> &str {
        &self.service.name
    }

    fn package(&self) -> &str {
        &self.service.package
    }

    fn identifier(&self) -> &str {
        &self.service.proto_name
    }

    fn methods(&self) -> &[Method] {
        &self.methods
    }

    fn comment(&self) -> &[String] {
        &self.service.comments.leading
    }
}

struct Method(prost_build::Method);

impl tonic_build::Method for Method {
    type Comment = String;

    fn name(&self) -> &str {
        &self.0.name
    }

    fn identifier(&self) -> &str {
        &self.0.proto_name
    }

    fn codec_path(&self) -> &str {
        "tonic_prost::ProstCodec"
    }

    fn client_streaming(&self) -> bool {
        self.0.client_streaming
    }

    fn server_streaming(&self) -> bool {
        self.0.server_streaming
    }

    fn comment(&self) -> &[String] {
        &self.0.comments.leading
    }

    fn deprecated(&self) -> bool {
        self.0.options.deprecated()
    }

    fn request_response_name(&self, messages: &str, _: bool) -> (TokenStream, TokenStream) {
        let path = |name: &str| {
            let path = format!("{messages}::{name}");
            path.parse().expect("prost-build names types by their paths")
        };
        (path(&self.0.input_type), path(&self.0.output_type))
    }
}
