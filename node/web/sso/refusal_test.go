package sso

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
)

const testSecret = "Zq8~k/3+Lw0=pT7&vXn2"

// startProvider returns a provider whose token and device endpoints send the JSON object that answer returns.
func startProvider(t *testing.T, answer func(*http.Request) map[string]any) *Provider {
	t.Helper()
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		issuer := "https://" + r.Host
		body := map[string]any{
			"issuer": issuer, "authorization_endpoint": issuer, "token_endpoint": issuer, "device_authorization_endpoint": issuer,
			"scopes_supported": []string{"email", "groups", "offline_access"},
		}
		if r.Method == http.MethodPost {
			body = answer(r)
		}

		w.Header().Set("Content-Type", "application/json")
		if body["error"] != nil {
			w.WriteHeader(http.StatusBadRequest)
		}
		_ = json.NewEncoder(w).Encode(body)
	}))
	t.Cleanup(server.Close)

	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	provider, err := Discover(t.Context(), Config{Issuer: server.URL, ClientID: "vmctl", ClientSecret: testSecret, CA: string(ca), DeviceFlow: true})
	if err != nil {
		t.Fatal(err)
	}
	return provider
}

func TestRefusalHasItsCauseButNoSecret(t *testing.T) {
	const withoutDescription = `"invalid_client" (error 7000222)`
	basic := &http.Request{Header: http.Header{}}
	basic.SetBasicAuth("vmctl", url.QueryEscape(testSecret))

	for description, want := range map[string]string{
		"AADSTS7000222: expired\r\nTrace ID: 1": withoutDescription + `: "AADSTS7000222: expired\r\nTrace ID: 1"`,
		strings.Repeat("x", 5000):               `: "` + strings.Repeat("x", 200) + `"`,
		"wrong: " + testSecret:                  withoutDescription,
		"wrong: " + testSecret[:10] + "...":     withoutDescription,
		"wrong: " + url.QueryEscape(testSecret): withoutDescription,
		basic.Header.Get("Authorization"):       withoutDescription,
	} {
		provider := startProvider(t, func(*http.Request) map[string]any {
			return map[string]any{"error": "invalid_client", "error_description": description, "error_codes": []int{7000222}}
		})

		login := provider.BeginCodeLogin("")
		_, codeErr := login.Finish(t.Context(), url.Values{"state": {login.state}, "code": {"1"}})
		_, deviceErr := provider.BeginDeviceLogin(t.Context())
		for _, err := range []error{codeErr, deviceErr} {
			if !strings.HasSuffix(fmt.Sprint(err), want) {
				t.Errorf("got %v, want it to end in %s", err, want)
			}
		}
	}
}

func TestDeviceLoginWithoutTheScopeGroups(t *testing.T) {
	provider := startProvider(t, func(r *http.Request) map[string]any {
		switch {
		case r.FormValue("client_secret") != testSecret:
			return map[string]any{"error": "invalid_client"}
		case r.FormValue("scope") != "openid email":
			return map[string]any{"error": "invalid_scope"}
		}
		// Google has verification_url where RFC 8628 has verification_uri.
		return map[string]any{"device_code": "1", "user_code": "ABCD", "verification_url": "https://" + r.Host}
	})

	login, err := provider.BeginDeviceLogin(t.Context())
	if err != nil || login.UserCode != "ABCD" {
		t.Fatalf("got %+v, %v", login, err)
	}
	if !slices.Contains(provider.scopes, "groups") {
		t.Error("one login has changed the scopes of the others")
	}
}

func TestDeviceLoginAsksForNoOfflineToken(t *testing.T) {
	provider := startProvider(t, nil)
	if slices.Contains(provider.scopes, "offline_access") {
		t.Errorf("it asks for %v", provider.scopes)
	}
}
