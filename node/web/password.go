package web

import (
	"errors"
	"net/http"
	"unicode/utf8"

	"vmctl/node/api"
)

// changeOwnPassword lets a user of any role choose a new password. Like a new second factor, that takes a whole login.
func (s *Server) changeOwnPassword(w http.ResponseWriter, r *http.Request, who Principal) {
	_, found := s.localUser(secretOf(r))
	if !found {
		s.refuse(w, r, who.Name, "only a user who has logged in with a password can change it here")
		return
	}

	var in struct {
		Password string `json:"password"`
		Code     string `json:"code"`
		Secret   string `json:"secret"` // the new password
	}
	if !readRequest(w, r, &in) {
		return
	}

	// This check comes first, so that a short password does not spend a code.
	err := checkPasswordLength(who.Name, in.Secret)
	if err != nil {
		writeError(w, http.StatusBadRequest, api.AsError(err))
		return
	}

	err = s.confirmLogin(r, who.Name, in.Password, in.Code)
	if err != nil {
		s.loginFailed(r, who.Name, err)
		writeError(w, http.StatusForbidden, refusalOfProof(err))
		return
	}

	changed, err := s.SetAccount(api.Account{Name: who.Name, User: true, Secret: in.Secret})
	if err != nil {
		writeError(w, http.StatusConflict, api.AsError(err))
		return
	}
	writeJSON(w, http.StatusOK, changed)
}

// refusalOfProof words a failed confirmLogin for a form that has neither a name nor a link.
func refusalOfProof(err error) *api.Error {
	if errors.Is(err, ErrBadCredentials) {
		return api.Errorf(codeForbidden, "the present password is wrong").WithField("password")
	}
	return api.Errorf(codeForbidden, "%v", err)
}

func checkPasswordLength(user, password string) error {
	length := utf8.RuneCountInString(password)
	if length < minPasswordLength || length > maxPasswordLength {
		return api.Errorf(api.Usage, "the password of %s: use %d to %d characters", user, minPasswordLength, maxPasswordLength).WithField("secret")
	}
	return nil
}
