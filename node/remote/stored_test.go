package remote

import (
	"testing"

	"vmctl/store/releasetest"
)

func TestStoredRemoteOfTheRelease(t *testing.T) {
	site, err := Store{Dir: releasetest.V030.Path(t, "home/.config/vmctl/remotes")}.Get("shop")
	if err != nil || site.Token != releasetest.V030.Shown(t, "token") || len(site.Hosts) != 1 || site.Hosts[0].Pin == "" {
		t.Errorf("the remote is %+v: %v", site, err)
	}
}
