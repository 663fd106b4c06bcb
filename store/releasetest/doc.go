// Package releasetest gives tests the data that releases have stored, and checks that the current types read all of it.
//
// Each release's own program has written its archive, as the hosts a, b, witness and hq. testdata/record.sh has the commands
// for the latest. Never record an archive again with a later version. The packages that own the records test them, in files
// named stored_test.go.
package releasetest
