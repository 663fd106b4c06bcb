// The text for enrolling a second factor.

export const account = {
  title: 'Your account',
  factor: 'Second factor',
  add: 'Add a second factor',
  addFor: (/** @type {string} */ name) => `Second factor of ${name}`,
  replace: 'Replace',
  on: 'Each login needs a code from your authenticator app. Only an admin can turn that off.',
  off: 'Your password alone logs you in.',
  notLocal: 'A login link needs no second factor, and that of single sign-on is up to the identity provider.',
  scan: 'Scan the picture with an authenticator app, or type the key into it. Nothing changes until the code is right.',
  picture: 'The key as a QR code',
  code: 'Code from the app',
  oldCode: 'Code from your previous app, or a recovery code',
  codesOf: (/** @type {string} */ name) => `Recovery codes of ${name}`,
  codesText: 'Keep them apart from the phone. They are shown only once, and each replaces the app for one login.',
  logInAgain: 'The sessions of this user have ended. Wait for the app’s next code before you log in.',
  stored: 'I have stored this',
  secretWaits: (/** @type {string} */ name) =>
    `The session has ended before a secret was stored. Log in here as ${name} to see it again. A reload or another user’s login discards it.`,

  changePassword: 'Change the password',
  passwordText: 'All your sessions end, and you log in again with the new password.',
  oldPassword: 'Present password',
  newPassword: 'New password',
  repeatPassword: 'New password, again',
  passwordsDiffer: 'The two passwords differ.',
  keepsPassword: 'At least 12 characters. Leave empty to keep the password.',
  neverExpires: 'Remove the expiry',
  endsSessions: 'A new password or role ends the sessions of this user.',
};
