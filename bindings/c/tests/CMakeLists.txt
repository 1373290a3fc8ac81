# Builds the tests against an installed library; see .ci/c-library.
cmake_minimum_required(VERSION 3.16)
project(tests C)
find_package(grapevine 0.1 REQUIRED)
add_compile_options(-Wall -Wextra -Werror)

add_executable(host host.c)
target_link_libraries(host grapevine::grapevine Threads::Threads ${CMAKE_DL_LIBS} m)

add_library(plug_in MODULE plug_in.c)
target_link_libraries(plug_in grapevine::static)
target_link_options(plug_in PRIVATE -Wl,--exclude-libs,ALL)

# Another library in Rust brings a second copy of its standard library.
file(WRITE ${CMAKE_BINARY_DIR}/other.rs "#[no_mangle] pub extern fn other() { println!(); }")
execute_process(COMMAND rustc -Awarnings --crate-type staticlib other.rs WORKING_DIRECTORY ${CMAKE_BINARY_DIR})
add_executable(static library.c)
target_link_libraries(static grapevine::static -Wl,-u,other ${CMAKE_BINARY_DIR}/libother.a)
