package web

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/store/bubbletest"
	"vmctl/store/releasetest"
)

// TestStoredLoginsOfTheRelease uses node b, which has got all of them from node a.
func TestStoredLoginsOfTheRelease(t *testing.T) {
	releasetest.Since(t, releasetest.V040, checkStoredLogins)
}

func storedNode(t *testing.T, release releasetest.Release) *testNode {
	db := release.Open(t, "b/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
	n := &testNode{db: db, name: "b", from: netip.MustParseAddr("192.0.2.1")}
	n.Authenticator = NewAuthenticator(db, records.LocalWriter{DB: db}, Surroundings{}, func(_, _ string) {}) // with the real number of iterations
	n.Cluster = n
	releasetest.WholeSettings(t, db, "account", n.accounts.All)
	return n
}

func checkStoredLogins(t *testing.T, release releasetest.Release) {
	n := storedNode(t, release)
	releasetest.WholeSettings(t, n.db, "spent-codes", n.spent.stored.All)

	settings := releasetest.WholeSettings(t, n.db, "sso", n.sso.All)[ssoKey]
	must(t, settings.check())
	if settings.Provider.ClientSecret != "client secret" || settings.roleOf([]string{"it"}) != api.Administer {
		t.Errorf("single sign-on has the settings %+v", settings)
	}

	recorded, err := time.Parse(time.RFC3339, release.Shown(t, "time"))
	must(t, err)
	bubbletest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(recorded) + time.Hour)
		who, ok := n.Authenticate(release.Shown(t, "token"))
		if !ok || who.Role != api.Operate {
			t.Errorf("the token stands for %+v", who)
		}

		recovery := strings.Fields(release.Shown(t, "recovery-codes"))
		n.logIn(t, testPassword, "", ErrCodeRequired)
		n.logIn(t, testPassword, codeIn(0), nil)
		n.logIn(t, testPassword, recovery[0], ErrBadCode) // spent under the release
		n.logIn(t, testPassword, recovery[1], nil)
	})
}

func TestStoredPasswordsOfTheRelease(t *testing.T) {
	releasetest.Between(t, releasetest.V020, releasetest.V030, func(t *testing.T, release releasetest.Release) {
		n := storedNode(t, release)
		n.logIn(t, testPassword, "", nil)

		who, ok := n.Authenticate(release.Shown(t, "token"))
		if !ok || who.Role != api.Operate {
			t.Errorf("the token stands for %+v", who)
		}
	})
}
