package web

import (
	"bytes"
	"encoding/json"
	"fmt"
	"image/png"
	"net/http"
	"net/netip"
	"testing"
	"time"

	"github.com/pquerna/otp/totp"

	"vmctl/node/api"
)

const ownPassword = "correct horse battery"

func (s *site) passwordSession(name, code string) http.Header {
	s.t.Helper()
	secret, err := s.LogIn(s.t.Context(), netip.IPv6Loopback(), name, ownPassword, code)
	must(s.t, err)
	return http.Header{"Authorization": {"Bearer " + secret}}
}

// enrol asks for a key, and sends it back with its right code.
func (s *site) enrol(status int, session http.Header, password, oldCode string) api.Account {
	s.t.Helper()
	var key struct {
		Secret string
		PNG    []byte
	}
	offer, _ := s.want(http.StatusOK, "GET /session/totp/key?user=anna", "", session)
	must(s.t, json.Unmarshal([]byte(offer), &key))
	_, err := png.Decode(bytes.NewReader(key.PNG))
	must(s.t, err)
	code, err := totp.GenerateCode(key.Secret, time.Now())
	must(s.t, err)

	var changed api.Account
	body := fmt.Sprintf(`{"password": %q, "old_code": %q, "secret": %q, "code": %q}`, password, oldCode, key.Secret, code)
	answer, _ := s.want(status, "POST /session/totp", body, session)
	must(s.t, json.Unmarshal([]byte(answer), &changed))
	return changed
}

func TestViewerEnrolsOwnSecondFactor(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	_, err := s.SetAccount(api.Account{Name: "anna", User: true, Role: api.Look, Secret: ownPassword})
	must(t, err)
	link := s.startSession(session{Principal: Principal{"root", api.Administer}, kind: unusedLink}, time.Minute)
	session := s.passwordSession("anna", "")

	s.enrol(http.StatusForbidden, session, "another password", "")
	s.enrol(http.StatusForbidden, session, link, "")
	changed := s.enrol(http.StatusOK, session, ownPassword, "")
	if !changed.TOTP || changed.Role != api.Look || changed.Recovery == nil {
		t.Fatalf("the account is now %+v", changed)
	}
	s.want(http.StatusUnauthorized, "GET /v1/status", "", session)

	// A replacement needs the old factor, and a typo does not spend it.
	codes := changed.Recovery.Codes
	session = s.passwordSession("anna", codes[0])
	s.enrol(http.StatusForbidden, session, ownPassword, "")
	s.want(http.StatusBadRequest, "POST /session/totp", fmt.Sprintf(`{"password": %q, "old_code": %q}`, ownPassword, codes[1]), session)
	s.enrol(http.StatusOK, session, ownPassword, codes[1])
}

func TestOnlyLocalUsersEnrolThemselves(t *testing.T) {
	s := newSite(t, respondWith("{}"))
	hash, err := s.hashPassword(ownPassword, "salt")
	must(t, err)
	must(t, s.accounts.Set(linkUser, &account{Role: api.Look, Salt: "salt", Hash: hash})) // 0.5.0 has allowed that name

	s.enrol(http.StatusForbidden, s.session(), ownPassword, "")
	s.enrol(http.StatusForbidden, s.token(api.Administer), ownPassword, "")
}
