//! Tests the rows of endpoints and routes.
