package web

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestSessionLimitIsPerUser(t *testing.T) {
	synctest.Test(t, func(*testing.T) {
		k := NewAuthenticator(nil, nil, nil)
		begin := func(name string) string {
			<-time.After(time.Second)
			return hashSecret(k.startSession(session{Principal: Principal{Name: name}}, SessionLifetime))
		}
		admin, first, second := begin("admin"), begin("viewer"), begin("viewer")
		for range maxSessionsPerUser - 1 {
			begin("viewer")
		}
		for sum, want := range map[string]string{admin: "admin", first: "", second: "viewer"} {
			if got := k.sessions[sum].Name; got != want {
				t.Errorf("a session of %q, want %q", got, want)
			}
		}
	})
}
