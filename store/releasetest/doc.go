// Package releasetest gives tests the data that releases have stored, and checks that the current types read all of it.
//
// Each release's own program has written its archive. Those up to 0.3.0 have all files of their hosts, by
// testdata/record-early.sh. The later ones have the databases of the hosts a, b, witness and hq, and what was new;
// testdata/record.sh has the commands for the latest. Never record an archive again with a later version. The packages that
// own the records test them, in files named stored_test.go.
package releasetest
