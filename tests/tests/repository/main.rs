//! Checks of the repository that need no cluster, linked as one program.

mod manual;
mod surface;
mod tidy;
