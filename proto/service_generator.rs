//! Generates gRPC services whose server traits can gain methods without breaking the code that
//! implements them. This module is part of the build script, not of the library.
//!
//! tonic's `generate_default_stubs` applies to a whole service, and removes the associated stream
//! types that released implementations define. This generator therefore edits tonic's ordinary
//! output, and only for the methods that were added to a released service.

use std::ops::Range;

use prost_build::{Method, Service, ServiceGenerator};

/// Generates services like tonic, but gives each added method a default body that returns
/// `UNIMPLEMENTED`.
pub(crate) struct Generator {
    /// The added methods as (service, method), spelled as in the `.proto` file.
    pub(crate) added_methods: &'static [(&'static str, &'static str)],
}

impl ServiceGenerator for Generator {
    fn generate(&mut self, service: Service, output: &mut String) {
        let mut code = String::new();
        let tonic = tonic_prost_build::configure().build_transport(false);
        tonic
            .service_generator()
            .generate(service.clone(), &mut code);
        for method in &service.methods {
            let name = (service.proto_name.as_str(), method.proto_name.as_str());
            if self.added_methods.contains(&name) {
                add_default_body(&mut code, method);
                if method.server_streaming {
                    box_response_stream(&mut code, method);
                }
            }
        }
        output.push_str(&code);
    }
}

fn add_default_body(code: &mut String, method: &Method) {
    let message = format!("this server does not implement {}", method.proto_name);
    let body = format!("{{ Err(tonic::Status::unimplemented({message:?})) }}");
    let semicolon = find(code, declaration(code, method), ";");
    code.replace_range(semicolon, &body);
}

/// Replaces the method's associated stream type with `BoxStream`, because an associated type cannot
/// have a default on stable Rust.
fn box_response_stream(code: &mut String, method: &Method) {
    let name = &method.proto_name;
    let comment = format!("/// Server streaming response type for the {name} method.");
    let start = find(code, 0, &comment).start;
    code.replace_range(start..find(code, start, ";").end, "");

    let in_trait = find(
        code,
        declaration(code, method),
        &format!("Self::{name}Stream"),
    );
    let is_well_known = method.output_proto_type.starts_with(".google.protobuf.");
    let module = if is_well_known { "" } else { "super::" };
    code.replace_range(
        in_trait,
        &format!("BoxStream<{module}{}>", method.output_type),
    );

    let handler = find(code, 0, &format!("struct {name}Svc<")).end;
    let in_handler = find(code, handler, &format!("T::{name}Stream"));
    code.replace_range(in_handler, "BoxStream<Self::Response>");
}

/// Returns the position of the method in the server trait.
fn declaration(code: &str, method: &Method) -> usize {
    let server_trait = find(code, 0, "pub trait ").end;
    find(code, server_trait, &format!("async fn {}(", method.name)).start
}

/// Finds the first `text` at or after the position `from`, and fails the build if there is none.
fn find(code: &str, from: usize, text: &str) -> Range<usize> {
    let Some(offset) = code[from..].find(text) else {
        panic!("tonic did not generate `{text}`: adapt proto/service_generator.rs to its output");
    };
    from + offset..from + offset + text.len()
}
