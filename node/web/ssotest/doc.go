// Package ssotest runs Debian's Glewlwyd as an OpenID Connect provider for tests.
package ssotest
