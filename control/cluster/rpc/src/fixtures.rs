//! Fixtures for the tests of this crate and of `RpcHandler` implementations.

use crate::Route;

/// Lists every route.
pub fn all_routes() -> Vec<Route> {
    Route::all().collect()
}
