package api

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"net/http"
	"slices"
	"strings"
)

// AccountRole is the permission level of a web console or remote API account.
type AccountRole string

// Roles in ascending order; each includes the permissions of the preceding ones. The first, Look,
// is the read-only role that users know as "viewer".
const (
	Look       AccountRole = "look"
	Operate    AccountRole = "operate"
	Administer AccountRole = "administer"
)

// Replicate is the role of another site that replicates its guests here. It includes no other role, and no other includes it.
const Replicate AccountRole = "replicate"

// May reports whether r includes the permissions of the given role.
func (r AccountRole) May(requiredRole AccountRole) bool {
	roles := []AccountRole{Look, Operate, Administer}
	return r == Replicate && requiredRole == Replicate || slices.Contains(roles, requiredRole) && slices.Index(roles, r) >= slices.Index(roles, requiredRole)
}

// ConsoleOptions configures how a node serves the web console and the remote API. Empty fields keep
// their current values.
type ConsoleOptions struct {
	Listen      string `json:"listen,omitempty"`
	Certificate string `json:"certificate,omitempty"` // Certificate and Key are paths of PEM files
	Key         string `json:"key,omitempty"`
	SelfSigned  bool   `json:"self_signed,omitempty"` // go back to the self-signed certificate
}

// ConsoleLink is a single-use link that logs an administrator in to the web console.
type ConsoleLink struct {
	URL         string `json:"url"`
	Expires     Time   `json:"expires"`
	Fingerprint string `json:"fingerprint"` // SHA-256 of the certificate
}

// Account is either a user with a password or an API token.
type Account struct {
	Name    string      `json:"name"`
	Role    AccountRole `json:"role"`
	User    bool        `json:"user"`
	Expires *Time       `json:"expires,omitempty"` // in a request, the zero time removes the expiry
	// Secret holds the user's password in a request, and the new token in a response.
	Secret string `json:"secret,omitempty"`
	// KeepPassword changes an existing user without a new password.
	KeepPassword bool `json:"keep_password,omitempty"`
	// IfAbsent refuses to replace an account.
	IfAbsent bool `json:"if_absent,omitempty"`
	// Revision, in a list, changes with the account. IfRevision refuses a change of an account that has another one, or is gone.
	Revision   string `json:"revision,omitempty"`
	IfRevision string `json:"if_revision,omitempty"`
	// ChangedBy is the account that makes the request. Clients do not send it.
	ChangedBy string `json:"-"`
	// TOTP is set in a response if the user has a second factor.
	TOTP bool `json:"totp,omitempty"`
	// ChangeTOTP changes the second factor, which otherwise stays. With it, an existing user needs no new password.
	ChangeTOTP *TOTPChange `json:"change_totp,omitempty"`
	// Recovery is set only in the response to a new second factor.
	Recovery *RecoveryCodes `json:"recovery,omitempty"`
}

// TOTPChange gives a user a second factor (RFC 6238, with SHA-1, six digits and 30 s), or removes it.
type TOTPChange struct {
	Secret string `json:"secret,omitempty"`            // the seed in base32, which the client chooses; it is never returned
	Code   string `json:"one_time_password,omitempty"` // the seed's current code
	Remove bool   `json:"remove,omitempty"`
}

// RecoveryCodes each replace a second factor for one login, whatever the host's clock shows.
type RecoveryCodes struct {
	Codes []string `json:"codes"`
}

func (b *Backend) enableWebConsole(r request, in ConsoleOptions) (ConsoleLink, error) {
	return b.Access.Enable(r.Context(), in)
}

func (b *Backend) disableWebConsole(r request) (empty, error) {
	return empty{}, b.Access.Disable(r.Context())
}

func (b *Backend) listAccounts(request) ([]Account, error) {
	return b.Access.Accounts()
}

// callingAccount returns "" for a call that has not come through the web console.
func (r request) callingAccount() string {
	caller := ClaimedCaller(r.Header)
	if caller.Role == "" {
		return ""
	}
	return caller.User
}

func (b *Backend) setAccount(r request, in Account) (Account, error) {
	summary := "create a token"
	if in.User {
		summary = "save a user"
	}
	summarizeJob(r.Context(), summary)
	nameAccountOfJob(r.Context(), in.Name)

	in.ChangedBy = r.callingAccount()
	return b.Access.SetAccount(in)
}

func (b *Backend) removeAccount(r request) (empty, error) {
	nameAccountOfJob(r.Context(), r.PathValue("name"))
	return empty{}, b.Access.RemoveAccount(Account{Name: r.PathValue("name"), IfRevision: r.query("if_revision"), ChangedBy: r.callingAccount()})
}

// AccessClient is the client for the web console and account API.
type AccessClient struct{ *Client }

// Enable starts the web console and returns a new login link.
func (c AccessClient) Enable(ctx context.Context, options ConsoleOptions) (out ConsoleLink, err error) {
	return out, c.call(ctx, http.MethodPut, "/v1/console", options, &out)
}

// Disable stops the web console and ends all sessions.
func (c AccessClient) Disable(ctx context.Context) error {
	return c.call(ctx, http.MethodDelete, "/v1/console", nil, nil)
}

// Accounts lists the users and tokens.
func (c AccessClient) Accounts(ctx context.Context) (out []Account, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/accounts", nil, &out)
}

// SetAccount creates an account, or replaces the account with the same name.
func (c AccessClient) SetAccount(ctx context.Context, account Account) (out Account, err error) {
	return out, c.call(ctx, http.MethodPost, "/v1/accounts", account, &out)
}

// RemoveAccount removes the named account.
func (c AccessClient) RemoveAccount(ctx context.Context, accountName string) error {
	return c.callVM(ctx, http.MethodDelete, "accounts", accountName, "", nil, nil)
}

// CertificateFingerprint returns the SHA-256 fingerprint that browsers show.
func CertificateFingerprint(certificate *x509.Certificate) string {
	return strings.ReplaceAll(fmt.Sprintf("% X", sha256.Sum256(certificate.Raw)), " ", ":")
}

// KeyPin identifies a certificate's public key, in the syntax of curl's --pinnedpubkey. It survives a renewal.
func KeyPin(certificate *x509.Certificate) string {
	sum := sha256.Sum256(certificate.RawSubjectPublicKeyInfo)
	return "sha256//" + base64.StdEncoding.EncodeToString(sum[:])
}
