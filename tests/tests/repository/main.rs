//! Checks of the repository that need no cluster, linked as one program.

mod causes;
mod groups;
mod imports;
mod labels;
mod manual;
mod openapi;
mod preinst;
mod surface;
mod tidy;
mod vocabulary;
