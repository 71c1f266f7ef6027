//! Checks of the repository that need no cluster, linked as one program.

mod causes;
mod imports;
mod manual;
mod surface;
mod tidy;
mod vocabulary;
