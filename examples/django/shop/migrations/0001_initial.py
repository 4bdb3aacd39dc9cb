"""Creates the shop's tables."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    operations = (
        migrations.CreateModel(
            name="Order",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("product", models.CharField(max_length=50)),
            ],
        ),
        migrations.CreateModel(
            name="Total",
            fields=[
                ("product", models.CharField(max_length=50, primary_key=True, serialize=False)),
                ("orders", models.IntegerField()),
            ],
        ),
    )
