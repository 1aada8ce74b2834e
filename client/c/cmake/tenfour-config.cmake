# Defines tenfour::tenfour (the shared library) and, if it is installed, tenfour::static. Both work with C and C++20.
get_filename_component(_tenfour_prefix "${CMAKE_CURRENT_LIST_DIR}/../../.." ABSOLUTE)

if(NOT TARGET tenfour::tenfour)
  add_library(tenfour::tenfour SHARED IMPORTED)
  set_target_properties(tenfour::tenfour PROPERTIES
    IMPORTED_LOCATION "${_tenfour_prefix}/lib/libtenfour.so"
    IMPORTED_SONAME "libtenfour.so.0"
    INTERFACE_INCLUDE_DIRECTORIES "${_tenfour_prefix}/include")
endif()

if(NOT TARGET tenfour::static AND EXISTS "${_tenfour_prefix}/lib/libtenfour.a")
  add_library(tenfour::static STATIC IMPORTED)
  set_target_properties(tenfour::static PROPERTIES
    IMPORTED_LOCATION "${_tenfour_prefix}/lib/libtenfour.a"
    INTERFACE_INCLUDE_DIRECTORIES "${_tenfour_prefix}/include"
    INTERFACE_LINK_LIBRARIES "gcc_s;util;rt;pthread;m;dl")
endif()

unset(_tenfour_prefix)
