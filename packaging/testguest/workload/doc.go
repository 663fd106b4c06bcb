// Command workload is the test guest's main program. It runs the steps of package work and serves
// its status over HTTP and UDP. The guest's init starts it, and it runs until the machine shuts
// down.
//
// It must not know that it can be checkpointed or migrated.
package main
