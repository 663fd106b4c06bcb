package web

import (
	"bytes"
	"context"
	"fmt"
	"image"
	"image/png"
	"net/http"
	"strings"

	"github.com/boombuler/barcode/qr"
	"github.com/pquerna/otp/totp"

	"vmctl/node/api"
)

// TOTPKey is a seed for an authenticator app. It is stored only when a code has confirmed it.
type TOTPKey struct {
	Secret string
	QRCode image.Image // one pixel for each module, without the quiet zone
}

// NewTOTPKey makes a key whose label names the site, because an app may overwrite another site's entry of the same name.
func NewTOTPKey(ctx context.Context, agent *api.Client, user string) (TOTPKey, error) {
	status, _ := agent.Status(ctx) // the name is only a label
	site := status.Node.Name
	if status.Cluster != nil {
		site = status.Cluster.Name
	}

	key, err := totp.Generate(totp.GenerateOpts{Issuer: strings.TrimSpace("vmctl " + site), AccountName: user})
	if err != nil {
		return TOTPKey{}, fmt.Errorf("make a key for the authenticator app: %w", err)
	}
	picture, err := qr.Encode(key.URL(), qr.L, qr.Auto)
	if err != nil {
		return TOTPKey{}, fmt.Errorf("draw the key for the authenticator app: %w", err)
	}
	return TOTPKey{Secret: key.Secret(), QRCode: picture}, nil
}

// offerTOTPKey changes nothing, so every role may ask for a key with any label.
func (s *Server) offerTOTPKey(w http.ResponseWriter, r *http.Request, _ Principal) {
	agent := s.agentClient()
	defer agent.Close()

	var picture bytes.Buffer
	key, err := NewTOTPKey(r.Context(), agent, r.URL.Query().Get("user"))
	if err == nil {
		err = png.Encode(&picture, key.QRCode)
	}
	if err != nil {
		writeError(w, http.StatusBadRequest, api.AsError(err))
		return
	}
	writeJSON(w, http.StatusOK, map[string]any{"secret": key.Secret, "png": picture.Bytes()})
}

// localUser returns the account that has opened a session with its password. A login link or single sign-on has none, even
// if a user has the same name.
func (k *Authenticator) localUser(sessionSecret string) (_ account, found bool) {
	k.mu.Lock()
	s := k.sessions[hashSecret(sessionSecret)]
	k.mu.Unlock()
	if s.kind != passwordSession {
		return account{}, false
	}

	all, _ := k.accounts.All() // on error, the user is not found
	user, found := all[s.Name]
	return user, found
}

func (s *Server) showOwnFactor(w http.ResponseWriter, r *http.Request, _ Principal) {
	user, found := s.localUser(secretOf(r))
	writeJSON(w, http.StatusOK, map[string]bool{"local": found, "totp": user.TOTPSeed != ""})
}

// enrolOwnFactor lets a user of any role add or replace their second factor, but not remove it. It takes a whole login, with
// its limits on guesses, so that an unattended browser is not enough.
func (s *Server) enrolOwnFactor(w http.ResponseWriter, r *http.Request, who Principal) {
	user, found := s.localUser(secretOf(r))
	if !found {
		s.refuse(w, r, who.Name, "only a user who has logged in with a password has a second factor here")
		return
	}

	var in struct {
		Password string `json:"password"`
		OldCode  string `json:"old_code"`
		Secret   string `json:"secret"`
		Code     string `json:"code"`
	}
	if !readRequest(w, r, &in) {
		return
	}

	// Try the change on a copy first, so that a typo does not spend a recovery code.
	change := api.TOTPChange{Secret: in.Secret, Code: in.Code}
	if _, err := s.changeSecondFactor(&user, who.Name, change); err != nil {
		writeError(w, http.StatusBadRequest, api.AsError(err))
		return
	}

	if err := s.confirmLogin(r, who.Name, in.Password, in.OldCode); err != nil {
		s.loginFailed(r, who.Name, err)
		writeError(w, http.StatusForbidden, refusalOfProof(err))
		return
	}

	changed, err := s.SetAccount(api.Account{Name: who.Name, User: true, ChangeTOTP: &change})
	if err != nil {
		writeError(w, http.StatusConflict, api.AsError(err))
		return
	}
	writeJSON(w, http.StatusOK, changed)
}

// confirmLogin checks a user's password and code. LogIn alone would also take a login link, which proves neither.
func (s *Server) confirmLogin(r *http.Request, name, password, code string) error {
	proof, err := s.LogIn(r.Context(), clientAddrOf(r), name, password, code)
	if err != nil {
		return err
	}
	defer s.EndSession(proof)

	_, found := s.localUser(proof)
	_, valid := s.Authenticate(proof) // an admin may have changed the account while the password was hashed
	if !found || !valid {
		return ErrBadCredentials
	}
	return nil
}
