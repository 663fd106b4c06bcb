package specs

import "vmctl/vm/cloudinit"

// withheld takes the place of a secret. It is not empty, so that the spec still shows which settings the guest has.
const withheld = "(withheld)"

// Secrets are the values of a spec that may hold passwords or keys: the kernel arguments, and cloud-init's password, user data
// and network configuration.
type Secrets [4]string

// Secrets returns those of the spec.
func (s Spec) Secrets() Secrets {
	var c cloudinit.CloudInit
	if s.CloudInit != nil {
		c = *s.CloudInit
	}
	return Secrets{s.Append, c.Password, c.UserData, c.NetworkConfig}
}

// WithSecrets returns s with other secrets. It adds no cloud-init section, because the seed disk is hardware.
func (s Spec) WithSecrets(secrets Secrets) Spec {
	s.Append = secrets[0]
	if s.CloudInit == nil {
		return s
	}

	s.CloudInit = s.CloudInit.Clone()
	s.CloudInit.Password = secrets[1]
	s.CloudInit.UserData = secrets[2]
	s.CloudInit.NetworkConfig = secrets[3]
	return s
}

// WithoutSecrets returns s with a placeholder for each of its secrets. No guest may boot from the result.
func (s Spec) WithoutSecrets() Spec {
	secrets := s.Secrets()
	for i, secret := range secrets {
		if secret != "" {
			secrets[i] = withheld
		}
	}
	return s.WithSecrets(secrets)
}
