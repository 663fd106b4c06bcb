package events

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// webhook is a sender that posts deliveries to a URL.
type webhook struct {
	url, host string
	secret    func() ([]byte, error)
	timeout   time.Duration
	client    *http.Client
}

// maxRetryAfter caps the delay that a server may request with Retry-After.
const maxRetryAfter = 5 * time.Minute

func newWebhook(t NotifyTarget) (*webhook, error) {
	target, err := url.Parse(t.Webhook)
	if err != nil {
		return nil, errors.New("webhook: not a URL")
	}
	settings, err := t.newTLSConfig()
	if err != nil {
		return nil, err
	}
	w := &webhook{url: t.Webhook, host: target.Host, secret: t.secret, timeout: t.timeout()}
	w.client = &http.Client{
		// Use a new connection for each delivery. Deliveries are rare, and an idle connection may
		// have died unnoticed.
		Transport: &http.Transport{TLSClientConfig: settings, Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true,
			ForceAttemptHTTP2: true, MaxResponseHeaderBytes: 64 << 10},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	_, err = w.secret()
	return w, err
}

func (w *webhook) name() string { return "webhook " + w.host }

func (w *webhook) send(ctx context.Context, d NotificationPayload) error {
	body, err := json.Marshal(d)
	if err != nil {
		return fmt.Errorf("%w: %w", errRefused, err)
	}
	secret, err := w.secret()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, w.timeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, w.url, bytes.NewReader(body))
	if err != nil {
		return errors.New("the URL is not valid")
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("User-Agent", "vmctl")
	request.Header.Set("Vmctl-Delivery", d.ID)
	if secret != nil {
		timestamp := strconv.FormatInt(time.Now().Unix(), 10)
		request.Header.Set("Vmctl-Timestamp", timestamp)
		request.Header.Set("Vmctl-Signature", sign(secret, timestamp, body))
	}
	response, err := w.client.Do(request)
	if err != nil {
		// A url.Error includes the URL, which may contain a secret.
		if inner, ok := errors.AsType[*url.Error](err); ok {
			err = inner.Err
		}
		return err
	}
	defer response.Body.Close()
	_, _ = io.CopyN(io.Discard, response.Body, 4096) // the body is ignored
	return statusError(response)
}

func sign(secret []byte, timestamp string, body []byte) string {
	mac := hmac.New(sha256.New, secret)
	mac.Write([]byte(timestamp + "."))
	mac.Write(body)
	return "sha256=" + hex.EncodeToString(mac.Sum(nil))
}

// statusError converts the status of a webhook response to a delivery error, or to nil on success.
func statusError(response *http.Response) error {
	code := response.StatusCode
	switch {
	case code >= 200 && code < 300:
		return nil
	case code >= 300 && code < 400:
		return fmt.Errorf("the server redirects (%d), and vmctl does not follow redirects: give the final URL", code)
	case code == http.StatusBadRequest, code == http.StatusRequestEntityTooLarge, code == http.StatusUnprocessableEntity:
		return fmt.Errorf("%w: the server answered %d", errRefused, code)
	}
	err := fmt.Errorf("the server answered %d %s", code, http.StatusText(code))
	seconds, parseErr := strconv.Atoi(strings.TrimSpace(response.Header.Get("Retry-After")))
	if parseErr == nil && seconds > 0 {
		return retryAfterError{err, min(time.Duration(min(seconds, 3600))*time.Second, maxRetryAfter)}
	}
	return err
}
