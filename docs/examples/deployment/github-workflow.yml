# Deploys the site whenever you push to main. Make the first deploy from your computer, and then:
#
# 1. Create a key, and install it on each machine. This key gives root access to the machines.
#        ssh-keygen -t ed25519 -N "" -f ~/.ssh/mysite-deploy
#        ssh-copy-id -f -i ~/.ssh/mysite-deploy.pub admin@203.0.113.1
# 2. Save the private key as the repository secret DEPLOY_KEY.
# 3. Save the output of "ssh-keygen -F 203.0.113.1" for all machines as the secret KNOWN_HOSTS.
#    When you add or replace a machine, update this secret and install the key there.
# 4. Open port 22 to everyone, because GitHub's runners have no fixed addresses.
# 5. Put your version of Python in .python-version, and pin the versions in your requirements.
#    Otherwise, each run would upgrade production to the newest packages.
# 6. Commit this file as .github/workflows/deploy.yml.
#
# With uv.lock, run "pip install uv" and "uv run --locked raftdjango deploy" instead, and add
# "--group production" to "uv run" if you have that group. If your settings require environment
# variables, set them in the last step too.
#
# A deploy that would ask a question, for example before it removes a field, fails here. Run that
# deploy from your computer. If only RunSQL drops a table or a column, the deploy continues with a
# warning.
name: Deploy
on:
  push:
    branches: [main]
permissions:
  contents: read
concurrency: production
jobs:
  deploy:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install -r requirements.txt
      # Build your assets and run your tests here.
      - name: Set up SSH
        env:
          DEPLOY_KEY: ${{ secrets.DEPLOY_KEY }}
          KNOWN_HOSTS: ${{ secrets.KNOWN_HOSTS }}
        run: |
          umask 077
          mkdir -p ~/.ssh
          echo "$DEPLOY_KEY" > ~/.ssh/id_ed25519
          echo "$KNOWN_HOSTS" >> ~/.ssh/known_hosts
      - run: raftdjango deploy
