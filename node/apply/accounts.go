package apply

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/web"
)

// accountDocument describes a user or a token. What it omits stays, and so does the secret.
type accountDocument struct {
	Header       `yaml:",inline"`
	Name         string `yaml:"name"`
	Role         string `yaml:"role"`
	Expires      string `yaml:"expires"` // in RFC 3339
	PasswordFile string `yaml:"password_file"`
	TokenFile    string `yaml:"token_file"` // receives a new token
	TOTP         bool   `yaml:"totp"`       // the user should have a second factor, which no file can give
}

// ssoDocument describes single sign-on. Only the client secret stays if it is omitted.
type ssoDocument struct {
	Header           `yaml:",inline"`
	Issuer           string              `yaml:"issuer"`
	ClientID         string              `yaml:"client_id"`
	ClientSecretFile string              `yaml:"client_secret_file"`
	Roles            map[string][]string `yaml:"roles"` // the groups, by role
	GroupsClaim      string              `yaml:"groups_claim"`
	Scopes           []string            `yaml:"scopes"`
	CA               string              `yaml:"ca"` // in PEM
	DeviceFlow       bool                `yaml:"device_flow"`
	TrustAddresses   bool                `yaml:"trust_addresses"`
}

func (p *planner) role(h Header, name string) api.AccountRole {
	role := web.RoleNamed(name)
	if role == "" {
		p.refuse(h, "role %.40q: use viewer, operator or admin", name)
	}
	return role
}

func expiryText(account api.Account) string {
	if account.Expires == nil {
		return ""
	}
	return account.Expires.UTC().Format(time.RFC3339)
}

func (p *planner) planAccounts(ctx context.Context, desired *Desired) error {
	if len(desired.accounts) == 0 {
		return nil
	}
	existing, err := api.AccessClient{Client: p.agent}.Accounts(ctx)
	if err != nil {
		return err
	}

	for _, d := range desired.accounts {
		current, exists := find(existing, func(a api.Account) bool { return a.Name == d.Name })
		if exists && current.User != (d.Kind == kindUser) {
			p.refuse(d.Header, "an account of the other kind has that name")
			continue
		}
		p.planAccount(d, current, exists)
		if d.TOTP && !current.TOTP && !d.absent() {
			p.warn(d.Header, "it has no second factor here; add one with `vmctl console user %s --totp`", d.Name)
		}
	}
	return nil
}

func (p *planner) planAccount(d *accountDocument, current api.Account, exists bool) {
	wanted := api.Account{Name: d.Name, Role: cmp.Or(current.Role, api.Look), User: d.Kind == kindUser, Expires: current.Expires}
	wanted.KeepPassword, wanted.IfAbsent = exists, !exists
	if d.Role != "" {
		wanted.Role = p.role(d.Header, d.Role)
	}
	if d.Expires != "" {
		expires, err := time.Parse(time.RFC3339, d.Expires)
		if err != nil {
			p.refuse(d.Header, "expires %.40q: use a time such as 2030-01-31T00:00:00Z", d.Expires)
		}
		wanted.Expires = &api.Time{Time: expires}
	}

	switch {
	case d.absent() || (exists && wanted.User):
	case exists && (wanted.Role != current.Role || expiryText(wanted) != expiryText(current)):
		p.refuse(d.Header, "a token keeps its role and its expiry; give the new one another name")
	case exists:
	case wanted.User:
		wanted.Secret = p.readSecret(d.Header, secretPasswordFile, d.PasswordFile)
	default:
		p.checkNewTokenFile(d.Header, d.TokenFile)
	}

	client := api.AccessClient{Client: p.agent}
	save := func(ctx context.Context) (token string, _ error) {
		saved, err := client.SetAccount(ctx, wanted)
		return saved.Secret, err
	}
	p.planObject(d.Header, object{
		exists: exists,
		before: fields{"role": web.RoleDisplayName(current.Role), "expires": expiryText(current)},
		wanted: fields{"role": web.RoleDisplayName(wanted.Role), "expires": expiryText(wanted)},
		save: func(ctx context.Context) ([]string, error) {
			if !wanted.User {
				return nil, writeNewToken(ctx, d.TokenFile, save)
			}
			_, err := save(ctx)
			return nil, err
		},
		remove: func(ctx context.Context) error { return client.RemoveAccount(ctx, d.Name) },
	})
}

func compareGroupRoles(a, b api.GroupRole) int {
	return cmp.Or(cmp.Compare(a.Role, b.Role), cmp.Compare(a.Group, b.Group))
}

func (p *planner) planSSO(ctx context.Context, desired *Desired) error {
	client := api.AccessClient{Client: p.agent}
	for _, d := range desired.sso {
		current, err := client.SSO(ctx)
		if err != nil {
			return err
		}

		wanted := api.SSO{
			Issuer: d.Issuer, ClientID: d.ClientID, GroupsClaim: cmp.Or(d.GroupsClaim, "groups"), Scopes: d.Scopes, CA: d.CA,
			DeviceFlow: d.DeviceFlow, TrustAddresses: d.TrustAddresses,
		}
		for _, name := range slices.Sorted(maps.Keys(d.Roles)) {
			role := p.role(d.Header, name)
			for _, group := range d.Roles[name] {
				wanted.Roles = append(wanted.Roles, api.GroupRole{Role: role, Group: group})
			}
		}
		slices.SortFunc(wanted.Roles, compareGroupRoles)
		slices.SortFunc(current.Roles, compareGroupRoles)

		request := wanted
		isNewClient := wanted.Issuer != current.Issuer || wanted.ClientID != current.ClientID
		switch {
		case d.absent():
		case d.Issuer == "" || d.ClientID == "":
			p.refuse(d.Header, "give issuer and client_id")
		case isNewClient && d.ClientSecretFile != "":
			request.ClientSecret = new(p.readSecret(d.Header, secretClientFile, d.ClientSecretFile))
		case isNewClient:
			p.hasSecrets(d.Header, nil) // a public client has none
		}

		p.planObject(d.Header, object{
			exists: current.Issuer != "", before: current, wanted: wanted, remove: client.DisableSSO,
			save: func(ctx context.Context) ([]string, error) {
				_, err := client.SetSSO(ctx, request)
				return nil, err
			},
		})
	}
	return nil
}
