//go:build long

package e2e

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"vmctl/packaging/lab"
)

// TestImportFromURL checks that an appliance can be imported from an HTTP URL.
func TestImportFromURL(t *testing.T) {
	s := cliLab{bareLab: newSingleHostLab(t)}
	s.sh("qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw stream.vmdk; tar cf web.ova stream.vmdk.ovf stream.vmdk")
	var server *httptest.Server
	s.must(lab.RunInNetNamespace(s.host.NetNamespace(), func() error { server = httptest.NewServer(http.FileServer(http.Dir(s.dir))); return nil }))
	defer server.Close()
	s.vmctl("import", server.URL+"/web.ova", "--name", "web", "--start")
	s.expectBoots("web")
}
